//! Compresses a backup while it is written. Readers tell the compression from the content.

use std::io::{self, Write};
use std::path::Path;

use clap::ValueEnum;
use flate2::write::GzEncoder;

/// Extensions that promise a compression which a restore could not read.
const UNSUPPORTED: [&str; 6] = ["7z", "br", "bz2", "lz4", "xz", "zip"];

/// The value of `--compression`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Compression {
    None,
    Gzip,
    Zstd,
}

impl Compression {
    /// What a file's extension asks for; `None` if that is a compression which is not supported.
    pub fn of(path: &Path) -> Option<Self> {
        match path.extension().unwrap_or_default().to_string_lossy().to_lowercase().as_str() {
            "gz" | "gzip" => Some(Self::Gzip),
            "zst" | "zstd" => Some(Self::Zstd),
            other => (!UNSUPPORTED.contains(&other)).then_some(Self::None),
        }
    }

    /// What this compression adds to a file's name.
    pub fn suffix(self) -> &'static str {
        match self {
            Self::None => "",
            Self::Gzip => ".gz",
            Self::Zstd => ".zst",
        }
    }

    /// The levels are fast ones: a backup that falls behind the cluster's changes has to start over.
    pub fn encoder<W: Write>(self, out: W) -> io::Result<Encoder<W>> {
        Ok(match self {
            Self::None => Encoder::Plain(out),
            Self::Gzip => Encoder::Gzip(Box::new(GzEncoder::new(out, flate2::Compression::new(2)))),
            Self::Zstd => {
                let mut encoder = zstd::Encoder::new(out, zstd::DEFAULT_COMPRESSION_LEVEL)?;
                encoder.include_checksum(true)?;
                Encoder::Zstd(encoder)
            }
        })
    }
}

/// Its output is complete only after [`Encoder::finish`].
pub enum Encoder<W: Write> {
    Plain(W),
    Gzip(Box<GzEncoder<W>>),
    Zstd(zstd::Encoder<'static, W>),
}

impl<W: Write> Encoder<W> {
    pub fn as_writer(&mut self) -> &mut dyn Write {
        match self {
            Self::Plain(out) => out,
            Self::Gzip(encoder) => encoder,
            Self::Zstd(encoder) => encoder,
        }
    }

    pub fn finish(self) -> io::Result<()> {
        match self {
            Self::Plain(mut out) => out.flush(),
            Self::Gzip(encoder) => encoder.finish()?.flush(),
            Self::Zstd(encoder) => encoder.finish()?.flush(),
        }
    }
}
