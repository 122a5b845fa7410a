//! `evenkeel verify`.
