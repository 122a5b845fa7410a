//! Reads and replaces objects in the Kubernetes API, as the service account of the pod that it runs in.

use std::path::Path;
use std::time::Duration;

use evenkeel_admin::client::http::{Http, HttpResponse};
use evenkeel_admin::failure::{EXIT_AUTH, Failure};
use evenkeel_client::{ClientTls, Token};
use evenkeel_input::read_text;
use http::{Method, StatusCode};
use serde_json::{Value, json};

const ACCOUNT_DIRECTORY: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
const ACCOUNT_FILE_BYTES_MAX: u64 = 1 << 20;
const TIMEOUT: Duration = Duration::from_secs(5);
/// How long a step retries while the API server or the cluster does not respond.
pub const RETRY_FOR: Duration = Duration::from_secs(60);

/// An object by kind and name. All but nodes are in the pod's namespace.
#[derive(Clone, Copy, Debug)]
pub enum Object<'a> {
    Claim(&'a str),
    ConfigMap(&'a str),
    Node(&'a str),
    Secret(&'a str),
    StatefulSet(&'a str),
}

pub struct Kubernetes {
    url: String,
    namespace: String,
    /// `None` in tests.
    tls: Option<ClientTls>,
}

impl Kubernetes {
    pub fn of_this_pod() -> Result<Self, Failure> {
        let variable = |name| {
            let unset =
                |_| Failure::usage(format!("{name} is not set; run this command in a Kubernetes pod"));
            std::env::var(name).map_err(unset)
        };
        let (host, port) = (variable("KUBERNETES_SERVICE_HOST")?, variable("KUBERNETES_SERVICE_PORT")?);
        let host = if host.contains(':') { format!("[{host}]") } else { host };
        let namespace = account_file("namespace")?.trim().to_owned();
        let tls =
            ClientTls::trusting("the service account's CA", &Path::new(ACCOUNT_DIRECTORY).join("ca.crt"))
                .map_err(|error| Failure::usage(error.to_string()))?;
        Ok(Self { url: format!("https://{host}:{port}"), namespace, tls: Some(tls) })
    }

    /// A server without TLS or authentication, and its namespace `store`.
    #[cfg(test)]
    pub fn at(url: String) -> Self {
        Self { url, namespace: "store".to_owned(), tls: None }
    }

    /// The object, or `None` if it does not exist.
    pub async fn find(&self, object: Object<'_>) -> Result<Option<Value>, Failure> {
        let response = self.send(&Method::GET, object, None).await?;
        if response.status == StatusCode::NOT_FOUND {
            return Ok(None);
        }
        accepted(object, &response).map(Some)
    }

    /// Like [`Self::find`], but also `None` if the service account has been deleted, as by `helm uninstall`.
    pub async fn find_unless_uninstalled(&self, object: Object<'_>) -> Result<Option<Value>, Failure> {
        let response = self.send(&Method::GET, object, None).await?;
        match response.status {
            StatusCode::NOT_FOUND | StatusCode::UNAUTHORIZED => Ok(None),
            _ => accepted(object, &response).map(Some),
        }
    }

    /// An object that must exist. Its absence is transient, since a release's objects are created one by one.
    pub async fn get(&self, object: Object<'_>) -> Result<Value, Failure> {
        self.find(object).await?.ok_or_else(|| Failure::unreachable(format!("{object:?} does not exist")))
    }

    /// A Secret or ConfigMap, which is created empty if it is missing. It is deleted with its `owners`.
    pub async fn get_or_create(&self, object: Object<'_>, owners: Value) -> Result<Value, Failure> {
        let (kind, name) = match object {
            Object::ConfigMap(name) => ("ConfigMap", name),
            Object::Secret(name) => ("Secret", name),
            Object::Claim(_) | Object::Node(_) | Object::StatefulSet(_) => return self.get(object).await,
        };
        if let Some(found) = self.find(object).await? {
            return Ok(found);
        }
        // By server-side apply, because a role cannot limit a POST to one name.
        let empty =
            json!({"apiVersion": "v1", "kind": kind, "metadata": {"name": name, "ownerReferences": owners}});
        accepted(object, &self.send(&Method::PATCH, object, Some(&empty)).await?)
    }

    /// Stores an object that was read. Fails transiently if it has changed since.
    pub async fn replace(&self, object: Object<'_>, content: &Value) -> Result<(), Failure> {
        accepted(object, &self.send(&Method::PUT, object, Some(content)).await?).map(drop)
    }

    async fn send(
        &self,
        method: &Method,
        object: Object<'_>,
        body: Option<&Value>,
    ) -> Result<HttpResponse, Failure> {
        let Self { url, namespace, tls } = self;
        let mut url = match object {
            Object::Claim(name) => {
                format!("{url}/api/v1/namespaces/{namespace}/persistentvolumeclaims/{name}")
            }
            Object::ConfigMap(name) => format!("{url}/api/v1/namespaces/{namespace}/configmaps/{name}"),
            Object::Node(name) => format!("{url}/api/v1/nodes/{name}"),
            Object::Secret(name) => format!("{url}/api/v1/namespaces/{namespace}/secrets/{name}"),
            Object::StatefulSet(name) => {
                format!("{url}/apis/apps/v1/namespaces/{namespace}/statefulsets/{name}")
            }
        };
        // Read for each request, because the kubelet rotates it.
        let token = tls.as_ref().map(|_| account_token()).transpose()?;
        let mut http = Http::with(tls.as_ref(), token).with_timeout(TIMEOUT);
        if method == Method::PATCH {
            http = http.with_content_type("application/apply-patch+yaml");
            url += "?fieldManager=evenkeel";
        }
        http.send(method, &url, body).await.map_err(|failure| failure.context("the Kubernetes API"))
    }
}

fn account_file(name: &str) -> Result<String, Failure> {
    let path = Path::new(ACCOUNT_DIRECTORY).join(name);
    read_text(&path, ACCOUNT_FILE_BYTES_MAX).map_err(|error| {
        Failure::usage(format!("{}: {error}; mount the pod's service account", path.display()))
    })
}

fn account_token() -> Result<Token, Failure> {
    Token::new(&account_file("token")?)
        .map_err(|error| Failure::usage(format!("{ACCOUNT_DIRECTORY}/token: {error}")))
}

fn accepted(object: Object<'_>, response: &HttpResponse) -> Result<Value, Failure> {
    let status = response.status;
    let body = serde_json::from_slice::<Value>(&response.body).ok().filter(Value::is_object);
    let reason = body.as_ref().and_then(|body| body["message"].as_str()).unwrap_or("no explanation");
    let message = format!("{object:?}: the Kubernetes API returned {status}: {reason}");
    match status {
        _ if status.is_success() => body.ok_or_else(|| Failure::failed(message)),
        StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => Err(Failure::new(
            EXIT_AUTH,
            format!("{message}; grant that, or set the chart's rbac.create=true"),
        )),
        StatusCode::CONFLICT | StatusCode::TOO_MANY_REQUESTS => Err(Failure::unreachable(message)),
        _ if status.is_server_error() => Err(Failure::unreachable(message)),
        _ => Err(Failure::failed(message)),
    }
}
