//! The image's archive, without a Docker engine.

use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;

use evenkeel_harness::{slot, wait_until};
use serde_json::json;

use super::container_checks::{READINESS_URL, check_image};
use super::runc::{Container, Image, stdout};

const USER: u32 = 65532;

async fn wait_until_ready(broker: &Container) {
    wait_until("the image's health check", async || broker.health()).await;
    wait_until("readiness", async || stdout(&broker.evenkeel(&["probe", "http", READINESS_URL]))).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, runc, readelf and the static binary"]
async fn the_archive_runs_as_its_user_with_a_read_only_root() {
    let _slot = slot().await;
    let image = Image::build();
    check_image(&image.config, image.bytes);
    let service = json!({
        "command": ["broker"],
        "environment": {
            "EVENKEEL_CLUSTER_REPLICATION_FACTOR": "1",
            "EVENKEEL_DATA_DIRECTORY": "/var/lib/evenkeel/broker",
            "EVENKEEL_GATEWAY_ENABLE": "true",
        },
        "volumes": [{"source": "data", "target": "/var/lib/evenkeel"}],
    });
    let mut broker = Container::start(&image, "broker", &service, None);
    wait_until_ready(&broker).await;

    let status = fs::read_to_string(broker.proc_folder().join("status")).unwrap();
    for ids in ["Uid", "Gid"] {
        assert!(status.contains(&format!("{ids}:\t{USER}\t{USER}\t{USER}\t{USER}\n")), "{status}");
    }
    let refused = fs::write(broker.proc_folder().join("root/file"), "").unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::ReadOnlyFilesystem);

    stdout(&broker.evenkeel(&["put", "order-1", "paid"])).unwrap();
    broker.stop().await;
    assert_eq!(fs::metadata(image.volume("data").join("broker")).unwrap().uid(), USER);

    let replacement = Container::start(&image, "replacement", &service, None);
    wait_until_ready(&replacement).await;
    assert_eq!(stdout(&replacement.evenkeel(&["get", "order-1"])).unwrap(), "paid");
}
