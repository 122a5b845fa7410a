//! Whether a partition is led by its preferred leader.

/// Where a partition's leader is, compared with its preferred leader (the primary).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lead {
    Primary,
    /// Priorities do not decide: there is no single primary, priority election is off, or the policy is another.
    /// Only a [`Balance`](crate::Balance) says whether that leader should stay.
    Any,
    NotPrimary,
    Nobody,
}

impl Lead {
    /// `any_leader` says that the gateway's policy ignores primaries.
    pub(crate) fn of<N: PartialEq>(
        leader: Option<N>,
        primary: Option<N>,
        priority_election: bool,
        any_leader: bool,
    ) -> Self {
        match (leader, primary) {
            (None, _) => Self::Nobody,
            (Some(leader), Some(primary)) if leader == primary => Self::Primary,
            (Some(_), Some(_)) if priority_election && !any_leader => Self::NotPrimary,
            _ => Self::Any,
        }
    }
}
