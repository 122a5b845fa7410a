//! Declares each metric once.

/// Declares a crate's metrics, one to a row: `kind CONSTANT = "name", "help";`. A histogram may name its buckets
/// after the help.
///
/// Defines the constants, `describe_all()`, which registers the help texts with the installed recorder, and
/// `BUCKETS`, for the recorder's builder. The calling crate must depend on `metrics`.
#[doc(hidden)]
#[macro_export]
macro_rules! metric_table {
    (@counter $($row:tt)*) => { ::metrics::describe_counter!($($row)*) };
    (@gauge $($row:tt)*) => { ::metrics::describe_gauge!($($row)*) };
    (@histogram $($row:tt)*) => { ::metrics::describe_histogram!($($row)*) };
    ($($kind:ident $constant:ident = $name:literal, $help:literal $(, $buckets:expr)?;)*) => {
        $(#[doc = $help] pub const $constant: &str = $name;)*

        /// The histograms that have buckets of their own.
        pub const BUCKETS: &[(&str, &[f64])] = &[$($(($name, $buckets),)?)*];

        pub(crate) fn describe_all() {
            $($crate::metric_table!(@$kind $name, $help);)*
        }
    };
}
