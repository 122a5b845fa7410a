//! Narrows a round. `CHAOS_FAULTS` and `CHAOS_WITHOUT` hold comma-separated parts of names.

fn is_listed(variable: &str, name: &str) -> Option<bool> {
    let words = std::env::var(variable).ok().filter(|words| !words.is_empty())?;
    Some(words.split(',').any(|word| name.contains(word)))
}

/// Whether `CHAOS_FAULTS` names this fault, drill or disaster; `None` if it is not set.
pub fn is_aimed_at(name: &str) -> Option<bool> {
    is_listed("CHAOS_FAULTS", name)
}

/// `CHAOS_WITHOUT` leaves out workloads, actions and checks.
pub fn includes(name: &str) -> bool {
    is_listed("CHAOS_WITHOUT", name) != Some(true)
}

/// The name of that action.
pub const DOUBLING: &str = "double the partitions";

/// Rounds with an odd seed double their partitions, and with `CHAOS_DOUBLING` all do.
pub fn doubles(seed: u64) -> bool {
    includes(DOUBLING) && (!seed.is_multiple_of(2) || is_set("CHAOS_DOUBLING"))
}

fn is_set(variable: &str) -> bool {
    std::env::var_os(variable).is_some_and(|value| !value.is_empty())
}
