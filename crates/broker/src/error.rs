//! Why a broker failed to start or stopped, with a remedy for each cause.

use std::io::ErrorKind;

use evenkeel_protocol::{ClusterUuid, NodeId};
use evenkeel_raft_storage::{
    DataDirectoryError, OpenPartitionError, OpenStoreError, OpenWalError, RebuildError, TypeConfig,
};
use evenkeel_transport::may_be_replaced;
use openraft::errors::RaftError;

use crate::config::OptionsError;

/// Why a broker cannot run with its configured layout.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct LayoutError(pub(crate) String);

/// Why a broker did not start, or stopped.
#[derive(Debug, thiserror::Error)]
pub enum BrokerError {
    #[error(transparent)]
    Options(#[from] OptionsError),
    #[error("{key} = {address}: cannot listen there ({source}); {}", to_listen(.source))]
    Listen { key: &'static str, address: String, source: std::io::Error },
    #[error("data.directory: {0}")]
    DataDirectory(#[from] DataDirectoryError),
    #[error(
        "data.directory = {directory:?}: is relative, and no broker has run in {here}, so this may be the wrong working \
         directory. If this broker has data, set data.directory to the absolute path of that. To begin empty, name an \
         absolute path too, as with --data-directory {here}"
    )]
    RelativeDirectory { directory: String, here: String },
    #[error("{what}. {remedy}")]
    Damaged { what: String, remedy: String },
    #[error(
        "partition {partition} has no other replica from which this one could be rebuilt; put its files back as they were"
    )]
    OnlyReplica { partition: u32 },
    #[error("{what}. {remedy}")]
    Unreadable { what: String, remedy: String },
    #[error(
        "partition {partition} could not be recovered now: broker {missing} does not report an intact replica. {remedy}"
    )]
    NotElsewhere { partition: u32, missing: String, remedy: String },
    #[error("--rely-on: {0}")]
    RelyOn(String),
    #[error(
        "cluster.node_id = {node} is in use: other brokers reach another process at this broker's address. If this \
         machine is a clone or was replaced, disable its service; otherwise correct the id, or their cluster.brokers"
    )]
    Duplicate { node: NodeId },
    #[error(
        "data.directory: this directory has data of partition {partition}, whose loss an operator has accepted. It may be \
         the only copy, so the broker does not delete it. Move it aside, and put back the directory that replaced it"
    )]
    GivenUp { partition: u32 },
    #[error("--keep-copy: {0}")]
    KeepCopy(String),
    #[error(transparent)]
    Rebuild(#[from] RebuildError),
    #[error(transparent)]
    Traces(#[from] evenkeel_server::traces::StartError),
    #[error(
        "data.directory = {directory}: which replicas are being rebuilt cannot be read or written ({source})"
    )]
    Rebuilding { directory: String, source: std::io::Error },
    #[error(
        "broker {node} at {address} refuses this one, which may be new: {reason}. Correct that, then move data.directory \
         aside, and start the broker again"
    )]
    RefusedByPeer { node: NodeId, address: String, reason: String },
    #[error(
        "data.directory: this directory {}, but most brokers belong to cluster {theirs}; give this broker its own volume, or \
         move the directory aside so that it fetches the cluster's records. Do not delete it: if the others have lost their \
         disks, it may be the only copy. If `evenkeel list` lacks your records, keep it in place, and correct cluster.brokers \
         or the others' volumes, or see `Recover from an accidental bootstrap` in docs/operations/special-recoveries.md",
        belongs_to(*.ours)
    )]
    OtherCluster { ours: Option<ClusterUuid>, theirs: ClusterUuid },
    #[error(
        "data.directory: this directory belongs to cluster {ours}, but cluster {theirs} has the same founders, has changed \
         since, and lists this broker; if this broker lost its disk and bootstrapped by accident, move the directory aside \
         and set cluster.uuid = \"{theirs}\". If that cluster is obsolete, stop it and set cluster.uuid = \"{ours}\""
    )]
    Claimed { ours: ClusterUuid, theirs: ClusterUuid },
    #[error(
        "cluster.uuid = \"{pinned}\": data.directory belongs to cluster {ours}; correct the setting, or give this broker its \
         own volume, or move the directory aside. Do not delete it: it may be that cluster's only copy"
    )]
    NotPinned { ours: ClusterUuid, pinned: ClusterUuid },
    #[error("cluster.pin_file = {file}: {source}; copy it from another broker, or set cluster.uuid")]
    PinFile { file: String, source: std::io::Error },
    #[error("data.directory: identity.json cannot be written ({0}); check the disk and its free space")]
    WriteIdentity(std::io::Error),
    #[error(
        "data.directory: the cluster map or its list of replicas cannot be written ({0}); check the disk and its free space"
    )]
    WriteMap(std::io::Error),
    #[error("cannot join the cluster through {seed}: {reason}")]
    JoinRefused { seed: String, reason: String },
    #[error("{0}")]
    JoinMismatch(String),
    #[error(
        "cluster.partitions = {count}: the cluster began with {first_count}, and was down when this empty broker started; \
         start the broker again while the others run, and it joins"
    )]
    StartedBeforeCluster { count: u32, first_count: u32 },
    #[error(
        "cluster.join: no broker accepted this one within {waited:?} ({reason}); check the addresses and the [tls] settings, \
         and that the cluster and a gateway run"
    )]
    JoinTimedOut { waited: std::time::Duration, reason: String },
    #[error(
        "data.directory = {directory}: `{missing}` was deleted, moved or unmounted while the broker ran, so nothing more can \
         be acknowledged; put the directory back and start the broker again. From an empty directory it fetches what other \
         replicas hold"
    )]
    Vanished { directory: String, missing: &'static str },
    #[error(transparent)]
    Layout(#[from] LayoutError),
    #[error(transparent)]
    Log(#[from] OpenWalError),
    #[error(transparent)]
    Store(#[from] OpenStoreError),
    #[error(transparent)]
    Partition(#[from] OpenPartitionError),
    #[error("cluster.brokers = {address}: {source}")]
    Address { address: String, source: tonic::transport::Error },
    #[error("partition {partition}: cannot start its replica: {source}")]
    Raft { partition: u32, source: RaftError<TypeConfig, openraft::ConfigError> },
    #[error("partition {partition}: cannot write its first log entry: {source}")]
    Bootstrap { partition: u32, source: std::io::Error },
    #[error("data.directory = {directory}: whether {what} cannot be read ({source})")]
    ReadFlag { directory: String, what: &'static str, source: std::io::Error },
    #[error("metrics: {0}")]
    Metrics(#[from] metrics_exporter_prometheus::BuildError),
    #[error(
        "the WAL failed, so nothing more can be acknowledged: {0}; check the disk, then start the broker again"
    )]
    LogFailed(String),
    #[error(
        "the replica of partition {partition} stopped: {reason}; check the disk and its free space, then start the broker again"
    )]
    ReplicaStopped { partition: u32, reason: String },
    #[error(
        "the state database cannot be written, so nothing more can be applied: {0}; nothing is lost, the WAL has it: check the \
         disk and its free space, then start the broker again"
    )]
    StoreFailed(String),
    #[error(
        "the state database cannot be read: {0}; start the broker again: it reads all of it then, and says what is damaged"
    )]
    StoreReadFailed(String),
    #[error("a listener failed: {0}")]
    Serve(String),
    #[error("a task of the broker stopped because of a bug: {0}; start the broker again, and report this")]
    Panicked(String),
}

impl BrokerError {
    /// Whether an operator must change the configuration or files before another start can succeed. Transient
    /// errors do not count: a supervisor retries those, and they should page nobody.
    #[must_use]
    pub fn is_configuration(&self) -> bool {
        use BrokerError as E;
        match self {
            E::Options(OptionsError::Setting(error)) => !may_be_replaced(error.key, &error.value),
            // A previous process that is blocked on its disk still holds the port and the directory. An
            // address or its name may be missing only briefly, as during boot.
            E::Listen { source, .. } => source.kind() == ErrorKind::PermissionDenied,
            E::DataDirectory(error) => !matches!(error, DataDirectoryError::Locked { .. }),
            E::Options(_) | E::Layout(_) | E::Address { .. } | E::RelyOn(_) | E::NotElsewhere { .. } => true,
            // A restart would fail in the same way.
            E::Damaged { .. } | E::Rebuilding { .. } | E::OnlyReplica { .. } | E::RefusedByPeer { .. } => {
                true
            }
            E::Claimed { .. } | E::NotPinned { .. } | E::PinFile { .. } | E::KeepCopy(_) => true,
            E::OtherCluster { .. } | E::JoinRefused { .. } | E::JoinMismatch(_) | E::Duplicate { .. } => true,
            E::GivenUp { .. } | E::RelativeDirectory { .. } => true,
            // A restart would use an empty directory, perhaps on the wrong disk.
            E::Vanished { .. } => true,
            E::Log(error) => matches!(error, OpenWalError::NewerFormat { .. }),
            E::Store(error) => matches!(error, OpenStoreError::NewerFormat { .. }),
            _ => false,
        }
    }
}

fn belongs_to(cluster: Option<ClusterUuid>) -> String {
    match cluster {
        Some(uuid) => format!("belongs to cluster {uuid}"),
        None => "has data of a cluster without a UUID".to_owned(),
    }
}

/// The remedy for a failure to listen.
fn to_listen(error: &std::io::Error) -> &'static str {
    match error.kind() {
        ErrorKind::AddrInUse => "stop what holds the port or set another one",
        ErrorKind::PermissionDenied => "choose a port above 1023",
        _ => "set network.host to an address of this machine",
    }
}

#[cfg(test)]
mod tests {
    use std::path::{Path, PathBuf};

    use evenkeel_transport::{AuthOptions, ClusterRole, Security, TlsOptions, check};

    use super::*;

    #[test]
    fn only_a_privileged_port_is_a_configuration_error() {
        let table = [
            (ErrorKind::AddrInUse, false, "stop what holds the port"),
            (ErrorKind::PermissionDenied, true, "above 1023"),
            (ErrorKind::AddrNotAvailable, false, "network.host"),
            // As for a name that cannot be resolved.
            (ErrorKind::Other, false, "network.host"),
        ];
        for (kind, expected, remedy) in table {
            let error =
                BrokerError::Listen { key: "network.port", address: "a:1".into(), source: kind.into() };
            assert_eq!(error.is_configuration(), expected, "{kind}");
            assert!(error.to_string().contains(remedy), "{error}");
        }
    }

    #[test]
    fn no_remedy_discards_the_directory_of_another_cluster() {
        let (ours, theirs) = (ClusterUuid::random(), ClusterUuid::random());
        for error in [
            BrokerError::OtherCluster { ours: Some(ours), theirs },
            BrokerError::Claimed { ours, theirs },
            BrokerError::NotPinned { ours, pinned: theirs },
            BrokerError::RefusedByPeer {
                node: NodeId(1),
                address: "b:1".into(),
                reason: "it differs".into(),
            },
        ] {
            let text = error.to_string();
            assert!(text.contains(" aside") && !text.contains("empty"), "{text}");
        }
    }

    #[test]
    fn a_locked_data_directory_is_the_only_transient_one() {
        let path = PathBuf::from("data");
        let locked = DataDirectoryError::Locked { path: path.clone() };
        assert!(!BrokerError::from(locked).is_configuration());
        let of_another = DataDirectoryError::OtherNode { path, found: 1, expected: 2 };
        assert!(BrokerError::from(of_another).is_configuration());
    }

    #[test]
    fn an_unusable_file_is_transient_and_a_bad_setting_is_not() {
        let folder = tempfile::tempdir().unwrap();
        let (half_written, nowhere) = (folder.path().join("tokens"), folder.path().join("nowhere"));
        std::fs::write(&half_written, "ops oper").unwrap();
        let refused = |tokens: &Path, tls: &TlsOptions| {
            let auth = AuthOptions { tokens_file: tokens.display().to_string(), ..AuthOptions::default() };
            let loaded = check(tls, &auth).and_then(|checked| Security::load(checked, ClusterRole::Broker));
            BrokerError::from(OptionsError::from(loaded.err().unwrap()))
        };
        let without_certificate = TlsOptions { key_file: "tls.key".into(), ..TlsOptions::default() };
        for (tokens, tls, expected) in [
            (&half_written, TlsOptions::default(), false),
            (&nowhere, TlsOptions::default(), true),
            (&half_written, without_certificate, true),
        ] {
            let error = refused(tokens, &tls);
            assert_eq!(error.is_configuration(), expected, "{error}");
        }
    }
}
