//! Arbitrary values of arbitrary settings are rejected or accepted, but never cause a panic.

use clap::Command;
use evenkeel_settings::{Settings, flags, load};
use proptest::sample::select;
use proptest::test_runner::{Config, TestRunner};

const VALUES: &str = r#"-?[0-9]{1,20}|[0-9]{1,3}\.[0-9]{1,3}|-?inf|nan|true|[0-9]{0,20}(ns|ms|s|d|y)|[^\pC]{0,9}|[0-2]=[a-z:0-9\[\]]{0,9}(,[0-2]=h:[0-9]{1,6}){0,2}|\[\[\]\]|\[\{\}\]"#;

/// Sets a few keys the way environment variables do, and lets `judge` check the result.
fn sets<T: Settings>(judge: impl Fn(&T)) {
    let keys: Vec<&str> = T::docs().iter().map(|(key, _)| *key).collect();
    let chosen = proptest::collection::vec((select(keys), VALUES), 1..4);
    let no_flags = Command::new("process").args(flags::<T>()).get_matches_from(["process"]);
    let mut runner = TestRunner::new(Config { cases: 2_000, failure_persistence: None, ..Config::default() });
    let ran = runner.run(&chosen, |chosen| {
        let variable = |key: &str| format!("EVENKEEL_{}", key.replace('.', "_").to_uppercase());
        let set = chosen.into_iter().map(|(key, value)| (variable(key), value));
        if let Ok(options) = load::<T>(None, set, &no_flags) {
            judge(&options);
        }
        Ok(())
    });
    ran.unwrap();
}

#[test]
fn broker_settings_never_panic() {
    sets::<crate::broker_settings::BrokerSettings>(|settings| drop(settings.clone().validate()));
}

#[test]
fn gateway_settings_never_panic() {
    sets::<evenkeel_gateway::Options>(|options| drop(options.validate()));
}
