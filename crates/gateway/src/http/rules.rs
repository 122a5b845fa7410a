//! What applies to a route besides its handler: the role, the check of its input, the audit log and traces. Pure.

use axum::http::Uri;
use evenkeel_server::http::RouteInput;
use evenkeel_transport::{Need, Role};

/// What a request does, as the audit log names it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Action {
    pub(super) name: &'static str,
    pub(super) target: Option<String>,
}

#[derive(Clone, Copy)]
pub(super) struct Rules {
    pub(super) need: Need,
    pub(super) input: RouteInput,
    pub(super) is_traced: bool,
    audited_as: Option<&'static str>,
    /// The audit entry's target is the path's first parameter, after this prefix.
    target: Option<&'static str>,
    is_dry_run: fn(&Uri) -> bool,
    other_action: fn(&Uri) -> Option<Action>,
}

impl Rules {
    /// For what reveals nothing about the cluster: probes have no credentials, and the console asks for them.
    pub(super) const PUBLIC: Self = Self { need: Need::Nothing, ..Self::UNTRACED };
    pub(super) const METRICS: Self = Self { need: Need::Role(Role::Metrics), ..Self::UNTRACED };
    pub(super) const UNTRACED: Self = Self { is_traced: false, ..Self::role(Role::Read) };

    /// A route that is not audited.
    pub(super) const fn role(role: Role) -> Self {
        Self {
            need: Need::Role(role),
            input: RouteInput::Unchecked,
            is_traced: true,
            audited_as: None,
            target: None,
            is_dry_run: |_| false,
            other_action: |_| None,
        }
    }

    /// An operator's action.
    pub(super) const fn audited(name: &'static str) -> Self {
        Self { audited_as: Some(name), ..Self::role(Role::Operate) }
    }

    pub(super) const fn of(self, prefix: &'static str) -> Self {
        Self { target: Some(prefix), ..self }
    }

    pub(super) const fn input(self, input: RouteInput) -> Self {
        Self { input, ..self }
    }

    /// The handler checks its own input, and a dry run is not audited.
    pub(super) const fn with_dry_run(self, is_dry_run: fn(&Uri) -> bool) -> Self {
        Self { is_dry_run, ..self.input(RouteInput::Checked) }
    }

    /// For a route whose query can make it another action.
    pub(super) const fn unless(self, other_action: fn(&Uri) -> Option<Action>) -> Self {
        Self { other_action, ..self }
    }

    /// `None` for a request that is not audited.
    pub(super) fn action(&self, uri: &Uri, parameter: &str) -> Option<Action> {
        let name = self.audited_as.filter(|_| !(self.is_dry_run)(uri))?;
        let target = self.target.map(|prefix| format!("{prefix}{parameter}"));
        Some((self.other_action)(uri).unwrap_or(Action { name, target }))
    }
}

/// If the path fits a route in the syntax of axum's router, its first parameter, or an empty one.
pub(super) fn first_parameter<'a>(route: &str, path: &'a str) -> Option<&'a str> {
    let (mut segments, mut first) = (path.split('/'), None);
    for expected in route.split('/') {
        let segment = segments.next()?;
        if expected.starts_with("{*") {
            return Some(first.unwrap_or(segment));
        }
        if expected.starts_with('{') {
            first.get_or_insert(segment);
        } else if expected != segment {
            return None;
        }
    }
    segments.all(str::is_empty).then_some(first.unwrap_or_default())
}
