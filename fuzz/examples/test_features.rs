//! Empty on purpose. With an example among its targets, Cargo gives all dependencies the features that they have
//! in tests, so `fuzz/run` and `cargo binary` do not compile them a second time.

fn main() {}
