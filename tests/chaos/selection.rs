//! Narrows a round. Both variables hold comma-separated parts of names.

fn is_listed(variable: &str, name: &str) -> Option<bool> {
    let words = std::env::var(variable).ok().filter(|words| !words.is_empty())?;
    Some(words.split(',').any(|word| name.contains(word)))
}

/// Whether `CHAOS_FAULTS` names this fault, drill or disaster; `None` if it is not set.
pub fn is_aimed_at(name: &str) -> Option<bool> {
    is_listed("CHAOS_FAULTS", name)
}

/// `CHAOS_WITHOUT` leaves out workloads, actions and checks, such as those that an earlier release lacks.
pub fn includes(name: &str) -> bool {
    is_listed("CHAOS_WITHOUT", name) != Some(true)
}
