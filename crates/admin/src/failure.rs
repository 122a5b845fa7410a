//! Exit codes, and the message that explains a command's failure.

use std::{fmt, io};

use evenkeel_client::ClientError;
use evenkeel_input::escape;
use tonic::Code;

use crate::GATEWAY_DEFAULT;

/// The requested object does not exist. Also used for every failure without a code of its own.
pub const EXIT_NOT_FOUND: u8 = 1;
/// Invalid usage or configuration.
pub const EXIT_USAGE: u8 = 2;
/// The cluster is unreachable, or refused the request.
pub const EXIT_UNREACHABLE: u8 = 3;
/// The credentials are unknown or insufficient, or a certificate was rejected.
pub const EXIT_AUTH: u8 = 4;
/// The command timed out.
pub const EXIT_TIMED_OUT: u8 = 5;
/// A rebalance ran, and some transfers failed or shards were declined; or a change of the cluster was
/// cancelled.
pub const EXIT_TRANSFERS_FAILED: u8 = 6;
/// A rebalance, or a change of the cluster, is already running.
pub const EXIT_ALREADY_ACTIVE: u8 = 7;
/// The checked object is not healthy.
pub const EXIT_UNHEALTHY: u8 = 10;
/// The cluster works, but not every partition is led by its preferred leader.
pub const EXIT_UNBALANCED: u8 = 11;

/// Every exit code, for the help.
pub const EXIT_CODES: &str = "\
Exit codes:
  0  success
  1  failed, or not found
  2  invalid usage or configuration
  3  the cluster is unreachable, or refused the request
  4  credentials or certificates were rejected
  5  timed out, or the outcome is unknown
  6  partly done: leaders stay misplaced, a change was cancelled, or shards were declined
  7  a rebalance or a cluster change is already running
 10  not healthy, or not safe
 11  not balanced
By default `check` exits like a Nagios plugin: 0 ok, 1 warning, 2 critical, 3 unknown.";

/// Prefix of a refusal's message.
const REFUSED: &str = "refused: ";

/// A command's exit code and error message.
#[derive(Debug)]
pub struct Failure {
    pub code: u8,
    pub message: String,
}

impl Failure {
    pub fn new(code: u8, message: impl Into<String>) -> Self {
        Self { code, message: message.into() }
    }

    /// A failure without an exit code of its own.
    pub fn failed(message: impl Into<String>) -> Self {
        Self::new(1, message)
    }

    pub fn usage(message: impl Into<String>) -> Self {
        Self::new(EXIT_USAGE, message)
    }

    /// A failure that has already been reported.
    pub fn silent(code: u8) -> Self {
        Self::new(code, "")
    }

    /// The requested object does not exist.
    pub fn not_found(message: impl Into<String>) -> Self {
        Self::new(EXIT_NOT_FOUND, message)
    }

    pub fn timed_out(message: impl Into<String>) -> Self {
        Self::new(EXIT_TIMED_OUT, message)
    }

    /// The same failure, with `context` and a colon before its message.
    #[must_use]
    pub fn context(self, context: impl fmt::Display) -> Self {
        Self::new(self.code, format!("{context}: {}", self.message))
    }

    /// Whether a retry may succeed.
    pub fn is_transient(&self) -> bool {
        matches!(self.code, EXIT_UNREACHABLE | EXIT_TIMED_OUT)
    }

    /// Whether the cluster responded, and refused.
    pub fn is_refusal(&self) -> bool {
        self.message.starts_with(REFUSED)
    }

    /// Whether the message names a command or flag that helps.
    pub fn names_remedy(&self) -> bool {
        self.message.contains("`evenkeel ") || self.message.contains("--")
    }

    /// What to run next, if a command helps that the message does not name.
    pub fn next_command(&self) -> Option<&'static str> {
        match self.code {
            _ if self.message.is_empty() || self.names_remedy() => None,
            // A gateway's refusal includes its own remedy.
            EXIT_UNREACHABLE | EXIT_TIMED_OUT if !self.is_refusal() => Some("evenkeel doctor"),
            EXIT_UNBALANCED | EXIT_UNHEALTHY => Some("evenkeel status"),
            _ => None,
        }
    }

    /// The cluster is reachable, but refuses the request for now.
    pub fn refused(because: impl fmt::Display) -> Self {
        Self::unreachable(format!("{REFUSED}{because}"))
    }

    pub fn unreachable(message: impl Into<String>) -> Self {
        Self::new(EXIT_UNREACHABLE, message)
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", Escaped(&self.message))
    }
}

/// Shows an error's message. Escapes control characters, and indents further lines so that none can pass for a message
/// of its own.
pub struct Escaped<T>(pub T);

impl<T: fmt::Display> fmt::Display for Escaped<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (number, line) in self.0.to_string().split('\n').enumerate() {
            let indent = if line.is_empty() || line.starts_with(' ') { "" } else { "  " };
            if number > 0 {
                write!(f, "\n{indent}")?;
            }
            f.write_str(&escape(line))?;
        }
        Ok(())
    }
}

impl From<anyhow::Error> for Failure {
    fn from(error: anyhow::Error) -> Self {
        Self::failed(format!("{error:#}"))
    }
}

impl From<ClientError> for Failure {
    fn from(error: ClientError) -> Self {
        let code = match &error {
            ClientError::BadAddress { .. } => EXIT_USAGE,
            ClientError::DeadlineExceeded { .. } => EXIT_TIMED_OUT,
            error if error.is_unreachable() => EXIT_UNREACHABLE,
            error if error.is_about_credentials() => EXIT_AUTH,
            // The client has already retried until its call timeout.
            error if error.may_pass() => EXIT_TIMED_OUT,
            _ => 1,
        };
        let message = precondition_message(&error).unwrap_or_else(|| with_hints(&error));
        Self::new(code, escape(&message))
    }
}

/// Restates a failed precondition in terms of the command line, which has no operations or preconditions.
fn precondition_message(error: &ClientError) -> Option<String> {
    let metadata = &error.refusal()?.metadata;
    let detail = |name| metadata.get(name).map(String::as_str);
    let see_it = "see it with `evenkeel get KEY --output json`";
    Some(match (detail("current_version"), detail("current_revision"), detail("cluster_uuid")) {
        (Some("0"), ..) => "there is no such record; list records with `evenkeel list`".to_owned(),
        (_, Some(revision), _) => format!("the record exists, and its revision is {revision}; {see_it}"),
        (Some(version), ..) => format!("the record exists, and its version is {version}; {see_it}"),
        (.., Some(cluster)) if error.is_precondition_failed() => format!(
            "the revision is from another cluster than this one, {cluster}; get the current one with \
             `evenkeel get KEY --output json`"
        ),
        _ => return None,
    })
}

/// The client's message, followed by what the user can do about it.
fn with_hints(error: &ClientError) -> String {
    let mut message = error.to_string();
    // Only the last attempt is reported, and an earlier one may have been applied.
    if matches!(
        error,
        ClientError::DeadlineExceeded { call: "put" | "delete" | "write" | "batch", in_doubt: true, .. }
    ) {
        message.push_str(
            "; the write may have been applied: check with `evenkeel get KEY --output json` before you retry",
        );
    }
    if matches!(error, ClientError::Unreachable { addresses, .. } if addresses == GATEWAY_DEFAULT) {
        message.push_str("; `evenkeel dev` starts a cluster on this machine");
    }
    let may_be_no_gateway = match error {
        // A server that does not speak gRPC resets every connection. So do some that require TLS.
        ClientError::DeadlineExceeded { last, .. } => last.ends_with("transport error"),
        // The client takes this for an older gateway, but a broker's port responds alike.
        error => error.code() == Some(Code::Unimplemented),
    };
    if may_be_no_gateway {
        message.push_str(
            "; is that a broker's port, or another program's? name a gateway's gRPC port with --gateway, \
             26500 by default; if it requires TLS, give --ca",
        );
    }
    message
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        Self::failed(error.to_string())
    }
}

#[cfg(test)]
mod tests {
    use evenkeel_client::Refusal;

    use super::*;

    #[test]
    fn next_command_is_named_only_where_it_helps() {
        let next = |code, message: &str| Failure::new(code, message).next_command();
        assert_eq!(next(EXIT_UNREACHABLE, "connection refused"), Some("evenkeel doctor"));
        assert_eq!(next(EXIT_UNHEALTHY, "broker 1 does not respond"), Some("evenkeel status"));
        assert_eq!(next(EXIT_UNREACHABLE, "no leader; see `evenkeel status`"), None);
        assert_eq!(next(EXIT_USAGE, "raft.lese: not a known setting; did you mean raft.lease?"), None);
        assert_eq!(next(EXIT_NOT_FOUND, "put: key is empty; give a key"), None);
        assert_eq!(Failure::refused("undrain another one first").next_command(), None);
        assert_eq!(Failure::silent(EXIT_UNBALANCED).next_command(), None);
    }

    #[test]
    fn a_message_cannot_forge_a_line() {
        let shown = Failure::usage("a\u{1b}[2J\nerror: b").to_string();
        assert_eq!(shown, "a\\u{1b}[2J\n  error: b");
        assert_eq!(Failure::usage(&*shown).to_string(), shown);
    }

    #[test]
    fn failed_precondition_is_restated() {
        let message = |version: &str| {
            let metadata = [("current_version".to_owned(), version.to_owned())].into();
            let message = "precondition of operation 0 does not hold".to_owned();
            let refusal =
                Refusal { code: Code::FailedPrecondition, message, reason: String::new(), metadata };
            Failure::from(ClientError::Refused { call: "put", refusal: Box::new(refusal) }).message
        };
        assert!(message("0").starts_with("there is no such record; "));
        assert!(message("3").starts_with("the record exists, and its version is 3; "));
    }

    #[test]
    fn non_gateway_port_gets_a_hint() {
        let late = |last: &str| {
            let (call, timeout, last) = ("topology", std::time::Duration::from_secs(15), last.to_owned());
            let (attempts, in_doubt) = (46, true);
            ClientError::DeadlineExceeded { call, timeout, attempts, in_doubt, last }
        };
        for error in [late("Unknown: transport error"), refused(Code::Unimplemented)] {
            let message = Failure::from(error).message;
            assert!(
                message.contains("; is that a broker's port, ") && message.ends_with(", give --ca"),
                "{message}"
            );
        }
        let leaderless = Failure::from(late("Unavailable: no leader"));
        assert!(leaderless.message.ends_with("(last: Unavailable: no leader)"), "{leaderless}");
    }

    #[test]
    fn only_default_address_suggests_dev() {
        let message = |address: &str| {
            let (addresses, detail) = (address.to_owned(), "connection refused".to_owned());
            Failure::from(ClientError::Unreachable { addresses, detail }).message
        };
        assert!(message(GATEWAY_DEFAULT).contains("`evenkeel dev`"));
        assert!(!message("gateway-0.example.net:26500").contains("`evenkeel dev`"));
    }

    fn refused(code: Code) -> ClientError {
        let message = String::new();
        let reason = String::new();
        let metadata = Default::default();
        ClientError::Refused { call: "put", refusal: Box::new(Refusal { code, message, reason, metadata }) }
    }

    #[test]
    fn overload_exits_as_timed_out() {
        let code = |code| Failure::from(refused(code)).code;
        assert_eq!(code(Code::ResourceExhausted), EXIT_TIMED_OUT);
        assert_eq!(code(Code::InvalidArgument), 1);
    }

    #[test]
    fn write_in_doubt_is_reported() {
        let says_so = |call, in_doubt| {
            let (timeout, last) = (std::time::Duration::from_secs(15), "Unavailable: no leader".to_owned());
            let error = ClientError::DeadlineExceeded { call, timeout, attempts: 9, in_doubt, last };
            Failure::from(error).message.contains("the write may have been applied")
        };
        assert!(says_so("put", true) && says_so("delete", true));
        assert!(!says_so("put", false) && !says_so("get", true));
    }
}
