//! Keys and prefixes on the command line, which may be binary.

use std::ffi::OsStr;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use clap::{Args, ValueEnum};
use evenkeel_admin::failure::Failure;
use evenkeel_admin::output::suggestions::flag;

/// The `--key-encoding` flag.
#[derive(Args, Clone, Copy, Debug, Default)]
pub struct KeyEncodingArgs {
    /// How the key or prefix is written: as it is, in hex as tables show binary keys, or in base64 as JSON does
    #[arg(long, value_enum, default_value_t, value_name = "ENCODING")]
    key_encoding: Encoding,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum, strum::IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
enum Encoding {
    #[default]
    Text,
    Hex,
    Base64,
}

impl KeyEncodingArgs {
    /// The bytes that `word` stands for.
    pub fn decode(self, word: &OsStr) -> Result<Bytes, Failure> {
        let bytes = word.as_encoded_bytes();
        let (decoded, expected) = match self.key_encoding {
            Encoding::Text => return Ok(Bytes::copy_from_slice(bytes)),
            Encoding::Hex => (from_hex(bytes), "hex; write two digits for each byte, such as 0xff01"),
            Encoding::Base64 => (STANDARD.decode(bytes).ok(), "base64; write it with padding, such as /wE="),
        };
        decoded.map(Bytes::from).ok_or_else(|| Failure::usage(format!("{word:?} is not {expected}")))
    }

    /// This flag for a suggested command; empty for the default.
    pub fn flag(self) -> String {
        match self.key_encoding {
            Encoding::Text => String::new(),
            other => flag("key-encoding", <&str>::from(other)),
        }
    }

    /// What to add to the message that nothing matches `word`, if it looks like a table's binary key.
    pub fn hint(self, word: &OsStr) -> Option<&'static str> {
        let bytes = word.as_encoded_bytes();
        let looks_binary = bytes.starts_with(b"0x") && from_hex(bytes).is_some();
        (self.key_encoding == Encoding::Text && looks_binary)
            .then_some("; if you mean the binary key that a table shows like this, add --key-encoding hex")
    }
}

fn from_hex(word: &[u8]) -> Option<Vec<u8>> {
    let digits = word.strip_prefix(b"0x").or_else(|| word.strip_prefix(b"0X")).unwrap_or(word);
    let digit = |byte: &u8| char::from(*byte).to_digit(16);
    digits
        .chunks(2)
        .map(|pair| u8::try_from(digit(pair.first()?)? * 16 + digit(pair.get(1)?)?).ok())
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn decoded(key_encoding: Encoding, word: &str) -> Result<Bytes, u8> {
        KeyEncodingArgs { key_encoding }.decode(word.as_ref()).map_err(|failure| failure.code)
    }

    #[test]
    fn a_key_is_text_unless_an_encoding_is_named() {
        assert_eq!(decoded(Encoding::Text, "0xff01").unwrap(), "0xff01");
        for (encoding, word) in
            [(Encoding::Hex, "0xff01"), (Encoding::Hex, "FF01"), (Encoding::Base64, "/wE=")]
        {
            assert_eq!(decoded(encoding, word).unwrap(), [0xff, 0x01][..]);
        }
        for (encoding, word) in [(Encoding::Hex, "0xf"), (Encoding::Hex, "+f"), (Encoding::Base64, "a")] {
            assert_eq!(decoded(encoding, word), Err(2), "{word}");
        }
    }
}
