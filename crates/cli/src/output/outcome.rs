//! How a command ends: exit codes, and the one line on standard error that explains a failure.

use std::fmt;
use std::io::{self, Write};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use evenkeel_client::ClientError;
use tonic::Code;

use crate::cluster::connection::GATEWAY_DEFAULT;

/// The thing that was asked about does not exist. Also used for every failure without a code of its own.
pub const EXIT_NOT_FOUND: u8 = 1;
/// Wrong usage or configuration.
pub const EXIT_USAGE: u8 = 2;
/// The cluster, or the network path to it, is down, or it refused.
pub const EXIT_UNREACHABLE: u8 = 3;
/// The credentials are unknown or insufficient, or a certificate was rejected.
pub const EXIT_AUTH: u8 = 4;
/// The command was not finished in time.
pub const EXIT_TIMED_OUT: u8 = 5;
/// A rebalance ran, and some transfers failed.
pub const EXIT_TRANSFERS_FAILED: u8 = 6;
/// A rebalance is already under way.
pub const EXIT_ALREADY_ACTIVE: u8 = 7;
/// The thing that was checked is not healthy.
pub const EXIT_UNHEALTHY: u8 = 10;
/// The cluster works, but not every partition is led by its primary.
pub const EXIT_UNBALANCED: u8 = 11;

/// Every exit code, for the help.
pub const EXIT_CODES: &str = "\
Exit codes:
   0  done
   1  failed, or what was asked about is not there
   2  wrong usage or configuration
   3  the cluster cannot be reached, or it refused
   4  credentials or certificates are not accepted
   5  not done in time, or it is not known whether it was done
   6  partly done: some partitions are not led as wanted
   7  a rebalance is under way already
  10  not healthy, or not safe
  11  not balanced
`check` exits as a Nagios plugin does by default: 0 ok, 1 warning, 2 critical, 3 unknown.";

/// How the message of a refusal begins.
const REFUSED: &str = "refused: ";

/// Set once the reader of standard output has gone, as `| head` does.
static UNREAD: AtomicBool = AtomicBool::new(false);

/// A command's failure: its exit code and the message for the person.
#[derive(Debug)]
pub struct Failure {
    pub code: u8,
    pub message: String,
}

impl Failure {
    pub fn new(code: u8, message: impl Into<String>) -> Self {
        Self { code, message: message.into() }
    }

    pub fn usage(message: impl Into<String>) -> Self {
        Self::new(EXIT_USAGE, message)
    }

    /// A failure about which everything has been said already.
    pub fn told(code: u8) -> Self {
        Self::new(code, "")
    }

    /// The thing that was asked about does not exist.
    pub fn not_found(message: impl Into<String>) -> Self {
        Self::new(EXIT_NOT_FOUND, message)
    }

    pub fn timed_out(message: impl Into<String>) -> Self {
        Self::new(EXIT_TIMED_OUT, message)
    }

    /// Whether, as far as is known, it merely was not done in time, so that asking again may succeed.
    pub fn may_pass(&self) -> bool {
        matches!(self.code, EXIT_UNREACHABLE | EXIT_TIMED_OUT)
    }

    /// Whether the message says which command or flag helps.
    pub fn names_remedy(&self) -> bool {
        self.message.contains("`evenkeel ") || self.message.contains("--")
    }

    /// What to run next, if a command helps that the message does not name.
    pub fn next_command(&self) -> Option<&'static str> {
        match self.code {
            _ if self.message.is_empty() || self.names_remedy() => None,
            // Gateways say what to do about a refusal.
            EXIT_UNREACHABLE | EXIT_TIMED_OUT if !self.message.starts_with(REFUSED) => {
                Some("evenkeel doctor")
            }
            EXIT_UNBALANCED => Some("evenkeel rebalance"),
            EXIT_UNHEALTHY => Some("evenkeel status"),
            _ => None,
        }
    }

    /// The cluster can be reached, and does not do this now.
    pub fn refused(because: impl fmt::Display) -> Self {
        Self::unreachable(format!("{REFUSED}{because}"))
    }

    pub fn unreachable(message: impl Into<String>) -> Self {
        Self::new(EXIT_UNREACHABLE, message)
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl From<anyhow::Error> for Failure {
    fn from(error: anyhow::Error) -> Self {
        Self::new(1, format!("{error:#}"))
    }
}

impl From<ClientError> for Failure {
    fn from(error: ClientError) -> Self {
        let code = match &error {
            ClientError::BadAddress { .. } => EXIT_USAGE,
            ClientError::DeadlineExceeded { .. } => EXIT_TIMED_OUT,
            error if error.is_unreachable() => EXIT_UNREACHABLE,
            error if error.is_about_credentials() => EXIT_AUTH,
            // The client has asked again for as long as a call may take.
            error if error.may_pass() => EXIT_TIMED_OUT,
            _ => 1,
        };
        let mut message = error.to_string();
        // Only the last attempt is reported, and an earlier one may have been carried out. Imports check for
        // themselves.
        if matches!(&error, ClientError::DeadlineExceeded { call: "put" | "delete", in_doubt: true, .. }) {
            message.push_str(
                "; it may have been done all the same: see the record with `evenkeel get KEY --output json` before \
                 you repeat it",
            );
        }
        if matches!(&error, ClientError::Unreachable { addresses, .. } if addresses == GATEWAY_DEFAULT) {
            message.push_str("; `evenkeel dev` starts a cluster on this machine");
        }
        let is_no_gateway = match &error {
            // A server that speaks something other than gRPC breaks off every connection. So do some that
            // speak only TLS.
            ClientError::DeadlineExceeded { last, .. } => last.ends_with("transport error"),
            // A gateway gives a reason.
            error => error
                .refusal()
                .is_some_and(|refusal| refusal.code == Code::Unimplemented && refusal.reason.is_empty()),
        };
        if is_no_gateway {
            message.push_str(
                "; is that a broker's port, or another program's? name a gateway's gRPC port with --gateway, 26500 by \
                 default; if it speaks only TLS, give --ca",
            );
        }
        // The gateway speaks of preconditions and operations, and nobody has typed such a thing.
        let detail =
            |name| error.refusal().and_then(|refusal| refusal.metadata.get(name)).map(String::as_str);
        let see_it = "see it with `evenkeel get KEY --output json`";
        match (detail("current_version"), detail("current_revision"), detail("cluster_uuid")) {
            (Some("0"), ..) => {
                message = "there is no such record; see those that there are with `evenkeel list`".to_owned();
            }
            (_, Some(revision), _) => {
                message = format!("the record exists, and its revision is {revision}; {see_it}")
            }
            (Some(version), ..) => {
                message = format!("the record exists, and its version is {version}; {see_it}")
            }
            (.., Some(cluster)) if error.is_precondition_failed() => {
                message = format!(
                    "the revision is from another cluster than this one, {cluster}; get the record's with `evenkeel get KEY --output json`"
                );
            }
            _ => {}
        }
        Self::new(code, message)
    }
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        Self::new(1, error.to_string())
    }
}

/// Writes data to standard output, a line or more.
pub fn print(text: impl fmt::Display) -> Result<(), Failure> {
    write_out(&format!("{text}\n").into_bytes())
}

/// Writes bytes to standard output as they are. A reader that has gone away is no failure: the command
/// carries on without it and exits with the code for what it did. Commands whose output never ends check
/// [`is_read`].
pub fn write_out(bytes: &[u8]) -> Result<(), Failure> {
    let mut out = io::stdout().lock();
    match out.write_all(bytes).and_then(|()| out.flush()) {
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => {
            UNREAD.store(true, Relaxed);
            Ok(())
        }
        result => result.map_err(|error| Failure::new(1, format!("standard output: {error}"))),
    }
}

/// Whether somebody still reads standard output, as of the last write to it.
pub fn is_read() -> bool {
    !UNREAD.load(Relaxed)
}

/// Tells the person something that is not data.
pub fn note(text: impl fmt::Display) {
    // If nobody can read this, that is no reason to stop.
    let _ = writeln!(io::stderr(), "{text}");
}

#[cfg(test)]
mod tests {
    use evenkeel_client::Refusal;

    use super::*;

    #[test]
    fn a_next_command_is_named_only_where_it_helps() {
        let next = |code, message: &str| Failure::new(code, message).next_command();
        assert_eq!(next(EXIT_UNREACHABLE, "connection refused"), Some("evenkeel doctor"));
        assert_eq!(next(EXIT_UNHEALTHY, "broker 1 does not answer"), Some("evenkeel status"));
        assert_eq!(next(EXIT_UNREACHABLE, "no leader; see `evenkeel status`"), None);
        assert_eq!(next(EXIT_USAGE, "raft.lese: not a known setting; did you mean raft.lease?"), None);
        assert_eq!(next(EXIT_NOT_FOUND, "put: key is empty; give a key"), None);
        assert_eq!(Failure::refused("undrain another one first").next_command(), None);
        assert_eq!(Failure::told(EXIT_UNBALANCED).next_command(), None);
    }

    #[test]
    fn a_condition_that_does_not_hold_is_told_in_words_of_the_command_line() {
        let told = |version: &str| {
            let metadata = [("current_version".to_owned(), version.to_owned())].into();
            let message = "precondition of operation 0 does not hold".to_owned();
            let refusal =
                Refusal { code: Code::FailedPrecondition, message, reason: String::new(), metadata };
            Failure::from(ClientError::Refused { call: "put", refusal: Box::new(refusal) }).message
        };
        assert!(told("0").starts_with("there is no such record; "));
        assert!(told("3").starts_with("the record exists, and its version is 3; "));
    }

    #[test]
    fn who_names_a_port_that_is_no_gateways_is_asked_about_it() {
        let late = |last: &str| {
            let (call, timeout, last) = ("topology", std::time::Duration::from_secs(15), last.to_owned());
            let (attempts, in_doubt) = (46, true);
            ClientError::DeadlineExceeded { call, timeout, attempts, in_doubt, last }
        };
        for error in [late("Unknown: transport error"), refused(Code::Unimplemented)] {
            let told = Failure::from(error).message;
            assert!(told.contains("; is that a broker's port, ") && told.ends_with(", give --ca"), "{told}");
        }
        let leaderless = Failure::from(late("Unavailable: no leader"));
        assert!(leaderless.message.ends_with("(last: Unavailable: no leader)"), "{leaderless}");
    }

    #[test]
    fn only_who_names_no_gateway_is_told_how_to_start_a_cluster() {
        let told = |address: &str| {
            let (addresses, detail) = (address.to_owned(), "connection refused".to_owned());
            Failure::from(ClientError::Unreachable { addresses, detail }).message
        };
        assert!(told(GATEWAY_DEFAULT).contains("`evenkeel dev`"));
        assert!(!told("gateway-0.example.net:26500").contains("`evenkeel dev`"));
    }

    fn refused(code: Code) -> ClientError {
        let (message, reason, metadata) = Default::default();
        ClientError::Refused { call: "put", refusal: Box::new(Refusal { code, message, reason, metadata }) }
    }

    #[test]
    fn what_a_cluster_without_room_refuses_was_not_done_in_time() {
        let code = |code| Failure::from(refused(code)).code;
        assert_eq!(code(Code::ResourceExhausted), EXIT_TIMED_OUT);
        assert_eq!(code(Code::InvalidArgument), 1);
    }

    #[test]
    fn a_write_that_may_have_been_done_is_told_as_such_whatever_its_last_attempt_met() {
        let says_so = |call, in_doubt| {
            let (timeout, last) = (std::time::Duration::from_secs(15), "Unavailable: no leader".to_owned());
            let error = ClientError::DeadlineExceeded { call, timeout, attempts: 9, in_doubt, last };
            Failure::from(error).message.contains("it may have been done all the same")
        };
        assert!(says_so("put", true) && says_so("delete", true));
        assert!(!says_so("put", false) && !says_so("get", true));
    }
}
