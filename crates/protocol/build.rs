//! Compiles `proto/` with protox, so that no system protoc is needed.
use std::path::PathBuf;

use prost::Message;

const FILES: [&str; 17] = [
    "evenkeel/v1/records.proto",
    "evenkeel/v1/cluster.proto",
    "evenkeel/v1/pools.proto",
    "evenkeel/v2/pools.proto",
    "evenkeel/v2/records.proto",
    "evenkeel/v3/backups.proto",
    "evenkeel/v3/elections.proto",
    "evenkeel/v3/records.proto",
    "evenkeel/internal/v1/command.proto",
    "evenkeel/internal/v1/credentials.proto",
    "evenkeel/internal/v1/raft.proto",
    "evenkeel/internal/v1/broker.proto",
    "evenkeel/internal/v1/integrity.proto",
    "evenkeel/internal/v1/membership.proto",
    "evenkeel/internal/v1/split.proto",
    "evenkeel/internal/v1/traffic.proto",
    "gateway_protocol/gateway.proto",
];

fn main() -> Result<(), Box<dyn std::error::Error>> {
    // A link to the repository's folder, which `cargo package` replaces with the files.
    let root = PathBuf::from(std::env::var("CARGO_MANIFEST_DIR")?).join("proto");
    println!("cargo:rerun-if-changed={}", root.display());
    let descriptors = protox::compile(FILES, [&root])?;
    let out = PathBuf::from(std::env::var("OUT_DIR")?);
    std::fs::write(out.join("descriptors.bin"), descriptors.encode_to_vec())?;
    let serde = "#[derive(serde::Serialize, serde::Deserialize)]";
    tonic_prost_build::configure()
        .bytes(".")
        .btree_map(".evenkeel.v3.HistoryRequest")
        // openraft wants its response type to be serializable.
        .type_attribute(".evenkeel.internal.v1.Outcome", serde)
        .field_attribute(".evenkeel.internal.v1.Outcome.Applied.records", "#[serde(skip)]")
        .type_attribute(".evenkeel.v1.BatchResult", serde)
        .type_attribute(".evenkeel.internal.v1.Misrouted", serde)
        // The system group holds these as JSON.
        .type_attribute(".evenkeel.internal.v1.Routing", serde)
        .type_attribute(".evenkeel.v2.Colocation", serde)
        // Backups hold this as JSON.
        .type_attribute(".evenkeel.internal.v1.Recovery", serde)
        .type_attribute(".evenkeel.internal.v1.Recovery", r#"#[serde(rename_all = "camelCase", default)]"#)
        // Rare, and the messages around them are moved for every write.
        .boxed(".evenkeel.internal.v1.Misrouted.routing")
        .boxed(".evenkeel.internal.v1.Command.routing")
        .boxed(".evenkeel.internal.v1.Command.tick")
        .boxed(".evenkeel.internal.v1.Command.split")
        .boxed(".evenkeel.internal.v1.ReplicaStatus.split")
        .boxed(".evenkeel.internal.v1.ReplicaStatus.split_progress")
        .boxed(".evenkeel.internal.v1.ReplicaStatus.torn_batch")
        // prost derives this only for messages without repeated ones.
        .message_attribute(".evenkeel.internal.v1.SplitState", "#[derive(Eq)]")
        .compile_fds(descriptors)?;
    Ok(())
}
