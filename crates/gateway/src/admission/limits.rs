//! What a request may carry. Checked before anything is sent, so that nothing is half-written.

use std::fmt::Display;

use bytes::Bytes;
use evenkeel_protocol::v1::{Precondition, RequestId, Revision, precondition};
use evenkeel_protocol::v3::{BatchOperation, batch_operation};
use evenkeel_protocol::{PartitionId, TTL_MS};

use crate::options::Limits;
use crate::refusals::Refusal;

/// Most operations in one batch: a broker applies them in one go, while all of its partitions wait.
pub(crate) const OPERATIONS_MAX: usize = 100_000;
/// The one refusal that depends on the rules of co-location.
pub(crate) const SEVERAL_PARTITIONS: &str = "SEVERAL_PARTITIONS";

impl Limits {
    /// Whether a key may be written or read.
    pub(crate) fn check_key(&self, key: &[u8], field: impl Display) -> Result<(), Refusal> {
        if key.is_empty() {
            return Err(Refusal::invalid(
                "EMPTY_KEY",
                field.to_string(),
                format!("{field} is empty; give a key"),
            ));
        }
        self.check_prefix(key, field)
    }

    /// The same for a key prefix, which may be empty.
    pub(crate) fn check_prefix(&self, key: &[u8], field: impl Display) -> Result<(), Refusal> {
        if key.len() > self.key_bytes_max {
            return Err(Refusal::TooLarge {
                reason: "KEY_TOO_LARGE",
                what: field.to_string(),
                field: field.to_string(),
                actual: key.len(),
                limit: self.key_bytes_max,
                setting: "limits.key_bytes_max",
            });
        }
        Ok(())
    }

    fn check_value(&self, value: &[u8], field: impl Display) -> Result<(), Refusal> {
        if value.len() > self.value_bytes_max {
            return Err(Refusal::TooLarge {
                reason: "VALUE_TOO_LARGE",
                what: field.to_string(),
                field: field.to_string(),
                actual: value.len(),
                limit: self.value_bytes_max,
                setting: "limits.value_bytes_max",
            });
        }
        Ok(())
    }

    /// Checks one operation. `at` is its path in the request: `""`, or for example `operations[3].`.
    pub(crate) fn check_operation(
        &self,
        operation: &BatchOperation,
        at: impl Display,
    ) -> Result<(), Refusal> {
        let key = operation.key().ok_or_else(|| {
            let problem = format!("{at}operation is missing or unknown; set put or delete, or an operation of evenkeel.v2 or v3 in their Write");
            Refusal::invalid("EMPTY_OPERATION", format!("{at}operation"), problem)
        })?;
        self.check_key(key, format_args!("{at}key"))?;
        self.check_value(operation.value(), format_args!("{at}value"))?;
        if let Some(ttl_ms) = operation.ttl_ms().filter(|ttl_ms| !TTL_MS.contains(ttl_ms)) {
            let problem = format!("a TTL of {ttl_ms} ms is out of range; give 1 second to 365 days");
            return Err(Refusal::invalid("BAD_TTL", format!("{at}ttl_ms"), problem));
        }
        if matches!(operation.operation, Some(batch_operation::Operation::Check(_)))
            && operation.precondition().is_none()
        {
            return Err(Refusal::invalid(
                "BAD_PRECONDITION",
                format!("{at}precondition"),
                "a check has no condition, and would always pass; give one",
            ));
        }
        check_precondition(operation.precondition(), &at)
    }

    /// Checks a whole batch: not empty, within the limits, and all in one partition, which is returned.
    pub(crate) fn check_batch(
        &self,
        operations: &[BatchOperation],
        partition_of: impl Fn(&[u8]) -> PartitionId,
    ) -> Result<PartitionId, Refusal> {
        if operations.len() > OPERATIONS_MAX {
            let problem = format!(
                "the batch has {} operations, at most {OPERATIONS_MAX} are allowed; split it",
                operations.len()
            );
            return Err(Refusal::invalid("TOO_MANY_OPERATIONS", "operations", problem));
        }
        let mut first: Option<(&Bytes, PartitionId)> = None;
        let mut bytes = 0;
        for (index, operation) in operations.iter().enumerate() {
            self.check_operation(operation, format_args!("operations[{index}]."))?;
            let Some(key) = operation.key() else { continue };
            bytes += key.len() + operation.value().len();
            let partition = partition_of(key);
            match first {
                None => first = Some((key, partition)),
                Some((_, expected)) if expected == partition => {}
                Some(first) => return Err(several_partitions(first, (key, partition), index)),
            }
        }
        // A single operation is what `Put` takes, and streams have no other way to write it.
        if operations.len() > 1 && bytes > self.batch_bytes_max {
            return Err(Refusal::TooLarge {
                reason: "BATCH_TOO_LARGE",
                what: "the batch".into(),
                field: "operations".into(),
                actual: bytes,
                limit: self.batch_bytes_max,
                setting: "limits.batch_bytes_max",
            });
        }
        first.map(|(_, partition)| partition).ok_or_else(empty_batch)
    }
}

pub(crate) fn empty_batch() -> Refusal {
    Refusal::invalid("EMPTY_BATCH", "operations", "the batch has no operations; give at least one")
}

/// The refusal of a batch whose operation `index` has another partition than its first.
pub(crate) fn several_partitions(
    (first_key, first): (&Bytes, PartitionId),
    (key, partition): (&Bytes, PartitionId),
    index: usize,
) -> Refusal {
    let problem = format!(
        "keys of a batch must belong to one partition: \"{}\" belongs to partition {first}, \
         \"{}\" to partition {partition}; send them apart, or keep such keys together under a new \
         prefix with `evenkeel colocate add PREFIX`",
        first_key.escape_ascii(),
        key.escape_ascii(),
    );
    Refusal::invalid(SEVERAL_PARTITIONS, format!("operations[{index}].key"), problem)
}

/// Checks a request id, if one was given. A field that was left out is 0. All writes of a client that forgets
/// it would count as one: they would get the first one's response, and never be applied.
pub(crate) fn check_request_id(given: Option<&RequestId>) -> Result<(), Refusal> {
    let left_out = match given {
        Some(RequestId { client_id: 0, .. }) => "client_id",
        Some(RequestId { sequence: 0, .. }) => "sequence",
        _ => return Ok(()),
    };
    let problem = format!(
        "request_id: {left_out} is 0; give a random client_id and a sequence that grows from 1, or no request_id"
    );
    Err(Refusal::invalid("BAD_REQUEST_ID", format!("request_id.{left_out}"), problem))
}

fn check_precondition(precondition: Option<&Precondition>, at: &impl Display) -> Result<(), Refusal> {
    let problem = match precondition.map(|given| given.condition.as_ref()) {
        Some(Some(precondition::Condition::MustNotExist(false))) => {
            "must_not_exist accepts only true; leave it out"
        }
        Some(Some(precondition::Condition::VersionEquals(0))) => {
            "version_equals = 0 matches no record; use must_not_exist"
        }
        Some(Some(precondition::Condition::MustExist(false))) => {
            "must_exist accepts only true; leave it out, or use must_not_exist"
        }
        Some(Some(precondition::Condition::RevisionEquals(
            Revision { position: 0, .. } | Revision { cluster_high: 0, cluster_low: 0, .. },
        ))) => "revision_equals is incomplete; pass the revision that a get, put or list returned, unchanged",
        Some(None) => "is given without a condition; leave it out or set one",
        None | Some(Some(_)) => return Ok(()),
    };
    let field = format!("{at}precondition");
    Err(Refusal::invalid("BAD_PRECONDITION", field.clone(), format!("{field}: {problem}")))
}

#[cfg(test)]
mod tests {
    use evenkeel_protocol::partition_of;
    use evenkeel_protocol::v1::BatchDelete;
    use evenkeel_protocol::v2::BatchPut;

    use super::*;

    const LIMITS: Limits = Limits { key_bytes_max: 4, value_bytes_max: 8, batch_bytes_max: 16 };

    fn put(key: &str, value: &str) -> BatchOperation {
        let put = BatchPut {
            key: Bytes::copy_from_slice(key.as_bytes()),
            value: Bytes::copy_from_slice(value.as_bytes()),
            precondition: None,
            ttl_ms: None,
        };
        BatchOperation { operation: Some(batch_operation::Operation::Put(put)) }
    }

    fn reason(refusal: &Refusal) -> &'static str {
        match refusal {
            Refusal::TooLarge { reason, .. } | Refusal::Invalid { reason, .. } => reason,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn operations_beyond_a_limit_are_refused_by_name() {
        let table = [
            (put("", "v"), "EMPTY_KEY"),
            (put("12345", "v"), "KEY_TOO_LARGE"),
            (put("1", "123456789"), "VALUE_TOO_LARGE"),
            (BatchOperation { operation: None }, "EMPTY_OPERATION"),
        ];
        for (operation, expected) in table {
            assert_eq!(reason(&LIMITS.check_operation(&operation, "").unwrap_err()), expected);
        }
        assert_eq!(LIMITS.check_operation(&put("1234", "12345678"), ""), Ok(()));
    }

    #[test]
    fn a_precondition_that_can_never_hold_is_refused() {
        for condition in [
            Some(precondition::Condition::MustNotExist(false)),
            Some(precondition::Condition::VersionEquals(0)),
            Some(precondition::Condition::MustExist(false)),
            Some(precondition::Condition::RevisionEquals(Revision { position: 7, ..Revision::default() })),
            Some(precondition::Condition::RevisionEquals(Revision { cluster_low: 7, ..Revision::default() })),
            None,
        ] {
            let delete =
                BatchDelete { key: Bytes::from_static(b"k"), precondition: Some(Precondition { condition }) };
            let operation = BatchOperation { operation: Some(batch_operation::Operation::Delete(delete)) };
            assert_eq!(reason(&LIMITS.check_operation(&operation, "").unwrap_err()), "BAD_PRECONDITION");
        }
    }

    #[test]
    fn a_request_id_of_which_a_field_was_left_out_is_refused() {
        let check = |client_id, sequence| check_request_id(Some(&RequestId { client_id, sequence }));
        for (client_id, sequence, expected) in
            [(7, 0, "request_id.sequence"), (0, 7, "request_id.client_id"), (0, 0, "request_id.client_id")]
        {
            let refusal = check(client_id, sequence).unwrap_err();
            assert!(matches!(&refusal, Refusal::Invalid { field, .. } if field == expected), "{refusal:?}");
        }
        assert_eq!((check(7, 1), check_request_id(None)), (Ok(()), Ok(())));
    }

    #[test]
    fn a_batch_over_two_partitions_names_both_keys_and_partitions() {
        let other = (b'b'..=b'z')
            .map(|byte| char::from(byte).to_string())
            .find(|key| partition_of(key.as_bytes(), 2) != partition_of(b"a", 2))
            .unwrap();
        let refusal =
            LIMITS.check_batch(&[put("a", "1"), put(&other, "2")], |key| partition_of(key, 2)).unwrap_err();
        assert_eq!(reason(&refusal), "SEVERAL_PARTITIONS");
        let text = refusal.to_string();
        for (key, partition) in [("a", partition_of(b"a", 2)), (&other, partition_of(other.as_bytes(), 2))] {
            assert!(text.contains(&format!("\"{key}\"")), "{text}");
            assert!(text.contains(&format!("partition {partition}")), "{text}");
        }
    }

    #[test]
    fn a_batch_is_bounded_as_a_whole_and_never_empty() {
        assert_eq!(reason(&LIMITS.check_batch(&[], |key| partition_of(key, 1)).unwrap_err()), "EMPTY_BATCH");
        let batch = [put("a", "12345678"), put("b", "12345678")];
        assert_eq!(
            reason(&LIMITS.check_batch(&batch, |key| partition_of(key, 1)).unwrap_err()),
            "BATCH_TOO_LARGE"
        );
        assert_eq!(LIMITS.check_batch(&batch[..1], |key| partition_of(key, 1)), Ok(PartitionId(1)));
        let tight = Limits { batch_bytes_max: 8, ..LIMITS };
        assert_eq!(
            tight.check_batch(&batch[..1], |key| partition_of(key, 1)),
            Ok(PartitionId(1)),
            "its value is not too large"
        );
        let many = vec![BatchOperation { operation: None }; OPERATIONS_MAX + 1];
        assert_eq!(
            reason(&LIMITS.check_batch(&many, |key| partition_of(key, 1)).unwrap_err()),
            "TOO_MANY_OPERATIONS"
        );
        assert_eq!(
            reason(&LIMITS.check_batch(&many[1..], |key| partition_of(key, 1)).unwrap_err()),
            "EMPTY_OPERATION"
        );
    }
}
