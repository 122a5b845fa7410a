//! Checks of requests that need no state. Pure. Their messages never repeat a caller's text.

use std::ops::RangeInclusive;

use evenkeel_protocol::v1::{HeartbeatRequest, JoinRequest};
use evenkeel_protocol::{POOL_NAME_BYTES_MAX, POOL_SHARDS_MAX, is_pool_name};

use super::refused::Refused;

const MEMBER_ID_BYTES_MAX: usize = 64;
const MEMBER_NAME_BYTES_MAX: usize = 128;
const INFO_BYTES_MAX: usize = 512;
const TIMEOUT_MS: RangeInclusive<u32> = 2_000..=300_000;
const TIMEOUT_MS_DEFAULT: u32 = 10_000;

pub(super) fn check_pool(pool: &str) -> Result<(), Refused> {
    if is_pool_name(pool) {
        return Ok(());
    }
    let problem = format!(
        "a pool's name has 1 to {POOL_NAME_BYTES_MAX} letters, digits, `-`, `_`, `.` or `:`, and begins with a letter \
         or a digit; choose another, with `:` in place of `/`"
    );
    Err(Refused::invalid("BAD_POOL_NAME", "pool", problem))
}

pub(super) fn check_member(pool: &str, member_id: &str) -> Result<(), Refused> {
    check_pool(pool)?;
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
    if (1..=MEMBER_ID_BYTES_MAX).contains(&member_id.len()) && member_id.bytes().all(is_allowed) {
        return Ok(());
    }
    let problem = format!(
        "a member's id has 1 to {MEMBER_ID_BYTES_MAX} letters, digits, `-` or `_`; use a random UUID"
    );
    Err(Refused::invalid("BAD_MEMBER", "member_id", problem))
}

/// Returns the request with its defaults filled in.
pub(super) fn check_join(mut join: JoinRequest) -> Result<JoinRequest, Refused> {
    check_member(&join.pool, &join.member_id)?;
    if join.timeout_ms == 0 {
        join.timeout_ms = TIMEOUT_MS_DEFAULT;
    }
    let JoinRequest { name, info, shards, timeout_ms, .. } = &join;
    if !(1..=MEMBER_NAME_BYTES_MAX).contains(&name.len()) {
        let problem =
            format!("the member's name has {} bytes; give it 1 to {MEMBER_NAME_BYTES_MAX}", name.len());
        return Err(Refused::invalid("BAD_MEMBER", "name", problem));
    }
    if info.len() > INFO_BYTES_MAX {
        let problem = format!(
            "the member's info has {} bytes, and at most {INFO_BYTES_MAX} are allowed; keep the rest in a record",
            info.len()
        );
        return Err(Refused::invalid("BAD_MEMBER", "info", problem));
    }
    if *shards > POOL_SHARDS_MAX {
        let problem = format!(
            "a pool has at most {POOL_SHARDS_MAX} shards, not {shards}; hash your work to fewer shards"
        );
        return Err(Refused::invalid("BAD_SHARDS", "shards", problem));
    }
    if !TIMEOUT_MS.contains(timeout_ms) {
        let (least, most) = TIMEOUT_MS.into_inner();
        let problem = format!("a timeout of {timeout_ms} ms is out of range; give {least} to {most} ms");
        return Err(Refused::invalid("BAD_TIMEOUT", "timeout_ms", problem));
    }
    Ok(join)
}

pub(super) fn check_heartbeat(heartbeat: &HeartbeatRequest) -> Result<(), Refused> {
    check_member(&heartbeat.pool, &heartbeat.member_id)?;
    for (field, grants) in [("released", &heartbeat.released), ("declined", &heartbeat.declined)] {
        if grants.len() > POOL_SHARDS_MAX as usize {
            let problem =
                format!("{field} has {} grants, more than a pool has shards; name each once", grants.len());
            return Err(Refused::invalid("BAD_GRANT", field, problem));
        }
    }
    Ok(())
}
