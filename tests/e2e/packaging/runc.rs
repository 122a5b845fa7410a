//! Runs the image's archive without an engine. runc is the runtime below Docker, and below the node of
//! `tests/kubernetes`.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use evenkeel_harness::{Process, require};
use serde_json::{Value, json};
use tempfile::TempDir;

use super::tools::{at_root, command, output, run, static_binary, unique_name};

/// The items of a JSON array. A missing array has none.
pub fn items(array: &Value) -> impl Iterator<Item = &Value> {
    array.as_array().into_iter().flatten()
}

pub fn strings(array: &Value) -> Vec<&str> {
    items(array).map(|item| item.as_str().unwrap()).collect()
}

fn read_json(file: &Path) -> Value {
    serde_json::from_slice(&fs::read(file).unwrap()).unwrap()
}

fn digest(file: &Path) -> String {
    format!("sha256:{}", &run(&mut command("sha256sum", [file]))[..64])
}

/// Checks a blob against its OCI descriptor, and returns its path within the layout.
fn verified_blob(layout: &Path, descriptor: &Value, kind: &str) -> String {
    let path = format!("blobs/{}", descriptor["digest"].as_str().unwrap().replace(':', "/"));
    assert_eq!(descriptor["mediaType"], format!("application/vnd.oci.image.{kind}"));
    assert_eq!(descriptor["size"], fs::metadata(layout.join(&path)).unwrap().len(), "{kind}");
    assert_eq!(descriptor["digest"], digest(&layout.join(&path)), "{kind}");
    path
}

/// The unpacked image, and the volumes of its containers. Dropping it removes both.
pub struct Image {
    pub name: String,
    /// The defaults for containers.
    pub config: Value,
    /// The size of the uncompressed layer.
    pub bytes: u64,
    pub root: PathBuf,
    folder: TempDir,
}

impl Image {
    /// Builds the archive, and verifies it as an engine would while loading it.
    pub fn build() -> Self {
        assert!(rustix::process::geteuid().is_root(), "this test needs root, to start containers");
        require("runc", "runc");
        require("readelf", "binutils");
        let folder = tempfile::tempdir().unwrap();
        let layout = folder.path();
        let [archive, layer, root] = ["image.tar", "layer.tar", "root"].map(|name| layout.join(name));
        let name = run(command(at_root("deploy/image/archive.py"), [static_binary()]).arg(&archive));
        let name = name.trim().to_owned();
        run(command("tar", ["-xf"]).arg(archive).current_dir(layout));

        assert_eq!(read_json(&layout.join("oci-layout"))["imageLayoutVersion"], "1.0.0");
        let listed = &read_json(&layout.join("index.json"))["manifests"][0];
        assert_eq!(listed["annotations"]["io.containerd.image.name"], format!("docker.io/library/{name}"));
        let manifest = read_json(&layout.join(verified_blob(layout, listed, "manifest.v1+json")));
        let config_blob = verified_blob(layout, &manifest["config"], "config.v1+json");
        let layer_blob = verified_blob(layout, &manifest["layers"][0], "layer.v1.tar+gzip");
        let for_docker = json!([{"Config": config_blob, "RepoTags": [name], "Layers": [layer_blob]}]);
        assert_eq!(read_json(&layout.join("manifest.json")), for_docker);

        let config = read_json(&layout.join(config_blob));
        run(command("gzip", ["-dc"]).arg(layout.join(layer_blob)).stdout(fs::File::create(&layer).unwrap()));
        assert_eq!(config["rootfs"]["diff_ids"], json!([digest(&layer)]));
        run(command("mkdir", ["--mode=755"]).arg(&root));
        run(command("tar", ["--numeric-owner", "-xf"]).arg(&layer).current_dir(&root));
        Self {
            name,
            config: config["config"].clone(),
            bytes: fs::metadata(layer).unwrap().len(),
            root,
            folder,
        }
    }

    /// The folder of a named volume.
    pub fn volume(&self, name: &str) -> PathBuf {
        self.folder.path().join(format!("volume-{name}"))
    }

    fn mounts(&self, service: &Value) -> Vec<Value> {
        let mount = |kind: &str, target: &str| json!({"type": kind, "source": kind, "destination": target});
        let mut mounts = vec![mount("proc", "/proc"), mount("tmpfs", "/dev")];
        mounts.extend(strings(&service["tmpfs"]).into_iter().map(|target| mount("tmpfs", target)));
        for volume in items(&service["volumes"]) {
            let source = self.volume(volume["source"].as_str().unwrap());
            let target = volume["target"].as_str().unwrap();
            // As in Docker, a new volume starts as a copy of the image's folder, with its owner.
            if !source.exists() {
                run(command("cp", ["-a"]).arg(self.root.join(target.trim_start_matches('/'))).arg(&source));
            }
            let access = if volume["read_only"] == true { "ro" } else { "rw" };
            mounts.push(json!({"source": source, "destination": target, "options": ["bind", access]}));
        }
        mounts
    }

    /// The OCI runtime specification of a service's container.
    fn specification(&self, service: &Value, network: Option<&Path>) -> Value {
        let (uid, gid) = self.config["User"].as_str().unwrap().split_once(':').unwrap();
        let args = [strings(&self.config["Entrypoint"]), strings(&service["command"])].concat();
        let mut variables: Vec<String> = strings(&self.config["Env"]).into_iter().map(Into::into).collect();
        for (name, value) in service["environment"].as_object().into_iter().flatten() {
            variables.push(format!("{name}={}", value.as_str().unwrap()));
        }
        json!({
            "ociVersion": "1.0.2",
            "root": {"path": self.root, "readonly": true},
            "mounts": self.mounts(service),
            "process": {
                "user": {"uid": uid.parse::<u32>().unwrap(), "gid": gid.parse::<u32>().unwrap()},
                "args": args,
                "env": variables,
                "cwd": self.config["WorkingDir"],
                "capabilities": {},
                "noNewPrivileges": true,
            },
            "linux": {"namespaces": [{"type": "pid"}, {"type": "mount"}, {"type": "network", "path": network}]},
        })
    }
}

/// Runs as the image's user, with a read-only root and no capabilities. Dropping it removes it.
pub struct Container {
    id: String,
    health_check: Value,
    stop_signal: String,
    /// `runc run`, which has the container's output and exit code.
    pub process: Process,
    bundle: TempDir,
}

impl Container {
    /// Starts a service in the form that `compose config` prints. Without a network namespace, it has only a loopback
    /// interface of its own.
    pub fn start(image: &Image, name: &str, service: &Value, network: Option<&Path>) -> Self {
        let id = unique_name();
        let bundle = tempfile::tempdir().unwrap();
        fs::write(bundle.path().join("config.json"), image.specification(service, network).to_string())
            .unwrap();
        let health_check =
            service.pointer("/healthcheck/test").unwrap_or(&image.config["Healthcheck"]["Test"]);
        let stop_signal = image.config["StopSignal"].as_str().unwrap().to_owned();
        let folder = bundle.path().to_str().unwrap();
        let args = ["--root", folder, "run", "--bundle", folder, &id];
        let mut process = Process::new(name, args, &bundle.path().join("log"));
        process.binary = "runc".into();
        process.restart();
        Self { id, health_check: health_check.clone(), stop_signal, process, bundle }
    }

    fn runc(&self, args: &[&str]) -> Command {
        let mut runc = command("runc", ["--root"]);
        runc.arg(self.bundle.path()).args(args).arg(&self.id);
        runc
    }

    /// Runs the binary in the container.
    pub fn evenkeel(&self, args: &[&str]) -> Output {
        output(self.runc(&["exec"]).arg("/evenkeel").args(args))
    }

    /// Runs the health check once.
    pub fn health(&self) -> Result<(), String> {
        let check = strings(&self.health_check);
        assert_eq!(check[0], "CMD", "the image has no shell");
        stdout(&output(self.runc(&["exec"]).args(&check[1..]))).map(drop)
    }

    /// The folder of the container's first process in this machine's `/proc`.
    pub fn proc_folder(&self) -> PathBuf {
        let state: Value = serde_json::from_str(&run(&mut self.runc(&["state"]))).unwrap();
        format!("/proc/{}", state["pid"]).into()
    }

    pub async fn kill(&mut self) {
        run(self.runc(&["kill"]).arg("SIGKILL"));
        self.process.ended().await;
    }

    /// Sends the image's stop signal, which must lead to a clean exit.
    pub async fn stop(&mut self) {
        run(self.runc(&["kill"]).arg(&self.stop_signal));
        let status = self.process.ended().await;
        assert!(status.success(), "{} after {}: {status}", self.process.name, self.stop_signal);
    }
}

impl Drop for Container {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.process.print_log();
        }
        // First, or a runc that is still starting could create the container after its deletion.
        self.process.kill();
        output(&mut self.runc(&["delete", "--force"]));
    }
}

/// What a command printed if it succeeded, or else all that is known about it.
pub fn stdout(output: &Output) -> Result<String, String> {
    let text = String::from_utf8_lossy(&output.stdout).trim_end().to_owned();
    if output.status.success() { Ok(text) } else { Err(format!("{output:?}")) }
}
