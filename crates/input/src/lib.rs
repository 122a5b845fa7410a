//! Reads files and values as people save and type them.
//!
//! Editors and shells add byte order marks, end lines with CRLF and save UTF-16. Every file that a person
//! supplies goes through this crate, so all commands accept the same variants and give the same errors.
//!
//! | Input | Reader |
//! | --- | --- |
//! | A small file: settings, tokens, PEM | [`read_text`] |
//! | Bytes in memory: a request's body | [`decode`] |
//! | Bytes that must stay as they are: a value | [`read_bytes`] |
//! | Data of any size, perhaps compressed | [`Stream`] and [`Lines`] |
//! | A boolean, size or duration | [`parse_bool`], [`parse_size`], [`parse_duration`] |
//! | Settings or a request, with those inside | [`Lenient`] |

#[cfg(feature = "properties")]
mod assignments;
#[cfg(feature = "stream")]
mod decoding_reader;
mod encoding;
mod error;
mod escape;
mod invisible;
#[cfg(feature = "values")]
mod lenient;
mod lines;
#[cfg(feature = "properties")]
mod properties;
mod shell;
mod small_file;
#[cfg(feature = "stream")]
mod stream;
#[cfg(feature = "values")]
mod value;
#[cfg(feature = "properties")]
mod yaml;

#[cfg(feature = "properties")]
pub use assignments::{has_line_properties, line_properties};
pub use encoding::{decode, utf8};
pub use encoding_rs::Encoding;
pub use error::Error;
pub use escape::{escape, needs_escape};
pub use invisible::{invisible_cause, invisible_character};
#[cfg(feature = "values")]
pub use lenient::Lenient;
pub use lines::{Line, Lines, filled_lines};
#[cfg(feature = "properties")]
pub use properties::{LineError, Property};
pub use shell::{shell_command, shell_word};
pub use small_file::{read_bytes, read_text};
#[cfg(feature = "stream")]
pub use stream::Stream;
#[cfg(feature = "values")]
pub use value::{Expected, parse_bool, parse_duration, parse_integer, parse_size, same_name, serde_duration};
#[cfg(feature = "properties")]
pub use yaml::yaml_properties;
