//! Counts the parts of a message from its bytes as they pass, before anything is decoded.
//!
//! A part is a field with a length, such as an operation of a batch. It may take two bytes here and many
//! times as much once the message is decoded.

/// A message as it passes. In Protocol Buffers that is one field after another, each with a tag that holds
/// its number and its kind.
#[derive(Debug, Default)]
pub(crate) struct MessageParts {
    count: usize,
    /// Bytes still to come that need no inspection.
    passing: usize,
    /// The incomplete number being read, seven bits from each byte.
    number: u64,
    bits: u32,
    /// The tag of the field whose value or length comes next.
    tag: Option<u64>,
}

impl MessageParts {
    /// Parts counted so far.
    pub(crate) fn so_far(&self) -> usize {
        self.count
    }

    /// Parts counted so far, including these bytes. For the writes of a stream, their parts count too.
    pub(crate) fn count(&mut self, mut bytes: &[u8], of_writes: bool) -> usize {
        while let Some((byte, rest)) = bytes.split_first() {
            if self.passing > 0 {
                let now = self.passing.min(bytes.len());
                self.passing -= now;
                bytes = &bytes[now..];
                continue;
            }
            bytes = rest;
            self.number |= u64::from(byte & 0x7f).checked_shl(self.bits).unwrap_or(0);
            self.bits += 7;
            if byte & 0x80 == 0 {
                let number = std::mem::take(&mut self.number);
                self.bits = 0;
                self.read(number, of_writes);
            }
        }
        self.count
    }

    fn read(&mut self, number: u64, of_writes: bool) {
        match self.tag.take() {
            None => match number & 7 {
                0 | 2 => self.tag = Some(number),
                1 => self.passing = 8,
                5 => self.passing = 4,
                _ => {}
            },
            Some(tag) if tag & 7 == 2 => {
                self.count += 1;
                // Read the fields of a write as if they were the message's own.
                let is_write = of_writes && tag >> 3 == 1;
                self.passing = if is_write { 0 } else { usize::try_from(number).unwrap_or(usize::MAX) };
            }
            Some(_) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use evenkeel_protocol::v1::{
        BatchOperation, BatchPut, BatchRequest, PutRequest, RequestId, batch_operation,
    };
    use evenkeel_protocol::v3::{StreamedRequest, StreamedRequests};
    use proptest::prelude::*;
    use prost::Message;

    use super::*;

    proptest! {
        #[test]
        fn whatever_comes_has_no_more_parts_than_fit(bytes in any::<Vec<u8>>(), of_writes: bool) {
            let parts = MessageParts::default().count(&bytes, of_writes);
            // A part takes at least its tag and its length.
            prop_assert!(parts * 2 <= bytes.len());
        }
    }

    #[test]
    fn parts_are_counted_however_the_message_is_cut() {
        let request_id = Some(RequestId { client_id: u64::MAX, sequence: 300 });
        let put = BatchPut { key: "k".into(), value: vec![0x0a; 300].into(), precondition: None };
        let put = BatchOperation { operation: Some(batch_operation::Operation::Put(put)) };
        let operations = vec![BatchOperation::default(), put, BatchOperation::default()];
        let write = StreamedRequest {
            tag: 1 << 40,
            operations: operations.iter().cloned().map(Into::into).collect(),
            request_id,
            timeout_ms: 2_000,
            ..Default::default()
        };
        let table = [
            (BatchRequest { operations, request_id }.encode_to_vec(), false, 4),
            (StreamedRequests { requests: vec![write, StreamedRequest::default()] }.encode_to_vec(), true, 6),
            (PutRequest { key: "k".into(), request_id, ..Default::default() }.encode_to_vec(), false, 2),
            // Numbers without an end, and an impossible length.
            (vec![0xff; 100], false, 0),
            ([&[0x0a][..], &[0xff; 9], &[0x01], &[0x0a; 9]].concat(), false, 1),
        ];
        for (message, of_writes, expected) in table {
            for cut in 1..=message.len() {
                let mut parts = MessageParts::default();
                let counts = message.chunks(cut).map(|bytes| parts.count(bytes, of_writes));
                assert_eq!(counts.last(), Some(expected), "{message:?} in parts of {cut}");
            }
        }
    }
}
