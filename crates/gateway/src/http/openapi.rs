//! Generates the OpenAPI 3.1 document, which describes every HTTP endpoint of gateways and brokers.

use axum::http::Method;
use evenkeel_api::problem::Problem;
use evenkeel_transport::Need;
use utoipa::openapi::extensions::Extensions;
use utoipa::openapi::security::{HttpAuthScheme, HttpBuilder, SecurityRequirement, SecurityScheme};
use utoipa::openapi::tag::TagBuilder;
use utoipa::openapi::{
    Components, HttpMethod, InfoBuilder, LicenseBuilder, OpenApi, OpenApiBuilder, PathItem, Paths, Ref,
    Response, ResponseBuilder, Server, ServerBuilder, ServerVariableBuilder, path,
};

use super::errors::{FORBIDDEN, SharedError, UNAUTHENTICATED};
use super::operation::{Operation, Port, header, reference, string};

const SUMMARY: &str = "A replicated key-value store that keeps its leaders balanced";
const DESCRIPTION: &str = "Every HTTP endpoint of gateways and brokers. Each path names the ports that serve it. \
    Errors are problem+json with a detail that says what to do, except on Cisco ESC's routes and \
    /actuator/cluster. Roles are required only if authentication is on.";

/// Operations that the document lists under one tag.
pub(super) struct Section {
    pub(super) name: &'static str,
    pub(super) description: &'static str,
    pub(super) operations: Vec<Operation>,
}

pub(super) fn document(sections: Vec<Section>) -> OpenApi {
    let (mut paths, mut components, mut tags) = (Paths::new(), security_schemes(), Vec::new());
    for section in sections {
        tags.push(TagBuilder::new().name(section.name).description(Some(section.description)).build());
        for operation in section.operations {
            let method = match operation.method {
                Method::PUT => HttpMethod::Put,
                Method::POST => HttpMethod::Post,
                Method::PATCH => HttpMethod::Patch,
                Method::DELETE => HttpMethod::Delete,
                _ => HttpMethod::Get,
            };
            let item = paths.paths.entry(operation.path.replace("{*", "{")).or_default();
            item.servers = Some(operation.ports.iter().map(server).collect());
            let described = describe(operation, &mut components).tag(section.name);
            item.merge_operations(PathItem::new(method, described));
        }
    }
    let license = env!("CARGO_PKG_LICENSE");
    let info = InfoBuilder::new()
        .title("Evenkeel")
        .version(env!("CARGO_PKG_VERSION"))
        .description(Some(DESCRIPTION))
        .license(Some(LicenseBuilder::new().name(license).identifier(Some(license)).build()))
        // utoipa has no field for it.
        .extensions(Some(extension("summary", SUMMARY)));
    let scheme = |name| SecurityRequirement::new(name, [""; 0]);
    OpenApiBuilder::new()
        .info(info)
        .servers(Some([server(&Port::Api)]))
        .security(Some([SecurityRequirement::default(), scheme("token"), scheme("certificate")]))
        .tags(Some(tags))
        .paths(paths)
        .components(Some(components))
        .build()
}

/// Adds the schemas and the shared errors that the operation refers to to `components`.
fn describe(mut operation: Operation, components: &mut Components) -> path::OperationBuilder {
    let mut described = match operation.rules.need {
        Need::Keyed(role) | Need::Role(role) => {
            operation = operation.errors(&[UNAUTHENTICATED, FORBIDDEN]).with_schema::<Problem>();
            operation.request.extensions(Some(extension("x-evenkeel-role", role.name())))
        }
        Need::Nothing => operation.request.securities(Some([])),
        Need::Broker => operation.request,
    };
    for (status, response) in operation.responses {
        described = described.response(status.to_string(), response);
    }
    for error in operation.errors {
        components.responses.insert(error.name.to_owned(), error_response(&error).into());
        described = described.response(error.status.to_string(), Ref::from_response_name(error.name));
    }
    components.schemas.extend(operation.schemas);
    described
}

fn error_response(error: &SharedError) -> Response {
    let mut response = ResponseBuilder::new().description(error.description);
    if let Some((name, description)) = error.header {
        response = response.header(name, header(string(), description));
    }
    response.content("application/problem+json", reference::<Problem>()).build()
}

fn security_schemes() -> Components {
    let token = HttpBuilder::new().scheme(HttpAuthScheme::Bearer);
    let token = token.description(Some("A token made by evenkeel token")).build();
    let description = Some("A client certificate issued by the cluster's CA".to_owned());
    let mut components = Components::new();
    components.add_security_scheme("token", SecurityScheme::Http(token));
    components.add_security_scheme(
        "certificate",
        SecurityScheme::MutualTls { description, deprecated: None, extensions: None },
    );
    components
}

/// No URL names a host: a client would send its token and its writes there, whoever has served the document.
fn server(port: &Port) -> Server {
    let (variable, description) = match port {
        Port::Api => {
            return ServerBuilder::new().url("/").description(Some("API port of the gateway")).build();
        }
        Port::GatewayMonitoring => ("gatewayMonitoring", "monitoring port of the gateway"),
        Port::BrokerMonitoring => ("brokerMonitoring", "monitoring port of a broker"),
    };
    let url = ServerVariableBuilder::new()
        .default_value("/")
        .description(Some("Set it to the URL of that port, such as https://HOST:9600"));
    ServerBuilder::new()
        .url(format!("{{{variable}}}"))
        .description(Some(description))
        .parameter(variable, url)
        .build()
}

fn extension(name: &str, value: &str) -> Extensions {
    let mut extensions = Extensions::default();
    extensions.insert(name.to_owned(), value.into());
    extensions
}
