//! The JSON of a batch, for `/v2/batch` and `evenkeel batch`. Pure.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use evenkeel_api::batch::{self as json, Batch, BatchApplied, Operands, OperationResult};
use evenkeel_protocol::Revision;
use evenkeel_protocol::v1::precondition::Condition;
use evenkeel_protocol::v1::{BatchDelete, Precondition};
use evenkeel_protocol::v2::{BatchIncrement, BatchKey, BatchPut};
use evenkeel_protocol::v3::batch_operation::Operation;
use evenkeel_protocol::v3::{BatchOperation, BatchSetTtl, BatchUpdate, WriteResponse};

use crate::json_body;
use crate::records_json::record_json;

const OPERANDS: &str = "put needs a value and may have ttlMs, update needs a value, increment may have by and ttlMs, \
                        setTtl needs ttlMs or permanent, and the others take none of these";

/// Reads a request.
///
/// # Errors
/// With the field and the remedy.
pub fn parse(body: &[u8]) -> Result<Vec<BatchOperation>, String> {
    let Batch { operations } = json_body::object(body)?.ok_or("body: send a JSON object with operations")?;
    let parse = |(index, given)| {
        operation(given).map(Into::into).map_err(|problem| format!("operations[{index}]: {problem}"))
    };
    operations.into_iter().enumerate().map(parse).collect()
}

fn operation(mut given: json::BatchOperation) -> Result<Operation, String> {
    use json::BatchOperation::{Check, Delete, Get, Increment, Put, SetTtl, Touch, Update};
    let (Put(operands) | Delete(operands) | Check(operands) | Touch(operands) | Increment(operands)
    | Update(operands) | SetTtl(operands) | Get(operands)) = &mut given;
    let precondition = precondition(operands)?;
    let Operands { key, key_base64, value, value_base64, ttl_ms, permanent, by, .. } =
        std::mem::take(operands);
    let key = bytes("key", key, key_base64)?.ok_or("give a key")?;
    // A negative one is refused like any other that is out of range.
    let ttl_ms = ttl_ms.map(|given| given.try_into().unwrap_or(0));
    match given {
        Increment(_) if by == Some(None) => {
            return Err("by is null; give a number, or leave it out to add 1".into());
        }
        SetTtl(_) if permanent == ttl_ms.is_some() => {
            return Err("setTtl needs ttlMs or \"permanent\": true".into());
        }
        _ => {}
    }
    let by = by.flatten();
    Ok(match (given, bytes("value", value, value_base64)?, ttl_ms, by) {
        (SetTtl(_), None, _, None) => Operation::SetTtl(BatchSetTtl { key, precondition, ttl_ms }),
        _ if permanent => return Err(OPERANDS.into()),
        (Put(_), Some(value), _, None) => Operation::Put(BatchPut { key, value, precondition, ttl_ms }),
        (Update(_), Some(value), None, None) => Operation::Update(BatchUpdate { key, value, precondition }),
        (Increment(_), None, ..) => Operation::Increment(BatchIncrement { key, by, precondition, ttl_ms }),
        (Delete(_), None, None, None) => Operation::Delete(BatchDelete { key, precondition }),
        (Check(_), None, None, None) => Operation::Check(BatchKey { key, precondition }),
        (Touch(_), None, None, None) => Operation::Touch(BatchKey { key, precondition }),
        (Get(_), None, None, None) => Operation::Get(BatchKey { key, precondition }),
        _ => return Err(OPERANDS.into()),
    })
}

/// A field that is given as text, or in Base64.
pub(crate) fn bytes(
    name: &str,
    text: Option<String>,
    encoded: Option<String>,
) -> Result<Option<Bytes>, String> {
    match (text, encoded) {
        (text, None) => Ok(text.map(Bytes::from)),
        (None, Some(encoded)) => STANDARD
            .decode(encoded)
            .map(|bytes| Some(bytes.into()))
            .map_err(|error| format!("{name}Base64 is not Base64: {error}")),
        (Some(_), Some(_)) => Err(format!("give {name} or {name}Base64, not both")),
    }
}

fn precondition(operands: &Operands) -> Result<Option<Precondition>, String> {
    let revision = operands
        .if_revision
        .as_deref()
        .map(str::parse::<Revision>)
        .transpose()
        .map_err(|error| format!("ifRevision: {error}"))?;
    let given = [
        operands.if_absent.map(Condition::MustNotExist),
        operands.if_present.map(Condition::MustExist),
        operands.if_version.map(Condition::VersionEquals),
        revision.map(|revision| Condition::RevisionEquals(revision.into())),
    ];
    let mut given = given.into_iter().flatten();
    match (given.next(), given.next()) {
        (only, None) => Ok(only.map(|only| Precondition { condition: Some(only) })),
        _ => {
            Err("give one of ifAbsent, ifPresent, ifVersion and ifRevision; add a check for a second"
                .to_owned())
        }
    }
}

/// The response.
#[must_use]
pub fn applied(response: impl Into<WriteResponse>) -> BatchApplied {
    let WriteResponse { partition_id, position, results, revision, token } = response.into();
    let results = results.iter().map(|result| OperationResult {
        version: result.version,
        existed: result.existed,
        value: result.value.map(|sum| sum.to_string()),
        record: result.record.as_ref().map(record_json),
    });
    let revision = revision.map(|revision| Revision::from(revision).to_string());
    BatchApplied {
        partition_id,
        position,
        revision,
        token: (token > 0).then_some(token),
        results: results.collect(),
    }
}
