//! The token files of a folder, above all those that `deploy` and the backups use.

use std::path::PathBuf;

use evenkeel_admin::output::note;

use super::Folder;
use crate::error::Error;
use crate::token_file::{self, Entry};
use crate::{bundle, files};

impl Folder {
    pub fn add_token(&mut self, holder: &str, token: String, line: &str) {
        self.tokens = token_file::append(&self.tokens, line);
        self.issued.insert(holder.to_owned(), token);
    }

    pub(super) fn token(&self, holder: &str) -> Result<Option<String>, Error> {
        match self.issued.get(holder) {
            Some(token) => Ok(Some(token.clone())),
            None => files::read_if_present(&self.token_path(holder)),
        }
    }

    /// This goes by the line's name and not by `prometheus.token`, so that all copies of the folder derive the same bundles.
    pub(super) fn narrow_prometheus_token(&mut self) {
        if let Some(narrowed) = token_file::narrow_prometheus(&self.tokens) {
            self.tokens = narrowed;
            note(format_args!(
                "note: once this release is deployed, the token prometheus reads only metrics; if anything but Prometheus uses it, \
                 give that its own with `evenkeel token add {} NAME --role read`",
                self.word()
            ));
        }
    }

    /// The files that get a new token when the folder is saved.
    pub(crate) fn unsaved_tokens(&self) -> Vec<PathBuf> {
        self.issued.keys().map(|holder| self.token_path(holder)).collect()
    }

    /// The holders and roles of the tokens that `deploy` and the backups use.
    fn own_holders(&self) -> Vec<(&'static str, &'static str)> {
        let backup = self.inventory.backup.is_some().then_some(("backup", "read"));
        [("operator", "write,operate")].into_iter().chain(backup).collect()
    }

    pub(crate) fn issue(&mut self, holder: &str, roles: &str) -> Result<(), Error> {
        let (token, line) = token_file::generate(holder, roles)?;
        self.add_token(holder, token, &line);
        Ok(())
    }

    /// Revokes tokens, and replaces those among them that the folder itself uses. Returns the holders of the latter.
    pub fn revoke_tokens(
        &mut self,
        is_chosen: impl Fn(&Entry<'_>) -> bool,
    ) -> Result<Vec<&'static str>, Error> {
        let revoked = token_file::revoke(&self.tokens, is_chosen);
        let before = std::mem::replace(&mut self.tokens, revoked);
        let mut replaced = Vec::new();
        for (holder, roles) in self.own_holders() {
            let token = self.token(holder)?.unwrap_or_default();
            if token_file::accepts(&before, &token) && !token_file::accepts(&self.tokens, &token) {
                self.issue(holder, roles)?;
                replaced.push(holder);
            }
        }
        replaced.extend(self.issue_own_tokens()?);
        Ok(replaced)
    }

    /// Issues the tokens of `deploy` and of backups if there are none, or only revoked ones. Returns their holders.
    ///
    /// Any other mismatch between a token's file and `tokens` means that one of the two is wrong, so it is an error.
    pub(crate) fn issue_own_tokens(&mut self) -> Result<Vec<&'static str>, Error> {
        let mut holders = Vec::new();
        let mut problems = Vec::new();
        for (holder, roles) in self.own_holders() {
            let token = self.token(holder)?;
            let has_line =
                token_file::entries(&self.tokens).any(|entry| entry.name == holder && !entry.is_revoked);
            let file = self.token_path(holder);
            let list = self.given.join(bundle::TOKENS);
            match token.as_ref().map(|token| token_file::find(&self.tokens, token)) {
                Some(Some(entry)) if !entry.is_revoked && (!entry.prefixes.is_empty() || entry.roles == token_file::METRICS || holder == "operator" && !entry.roles.contains("operate")) => {
                    problems.push(format!("{}: the token {} has too few rights for its job; give it {roles}, and no prefixes", list.display(), entry.label()));
                }
                Some(Some(entry)) if !entry.is_revoked => {}
                Some(None) => problems.push(format!(
                    "{}: lacks the token in {}, so one of the two was overwritten or is out of date; restore it. To give \
                     that token up, delete {1}",
                    list.display(),
                    file.display()
                )),
                _ if has_line => problems.push(format!(
                    "{}: {}; copy the current one from where you keep the folder's secrets. If it is lost, revoke it with # \
                     before the line of {holder} in {}, and you get a new one",
                    file.display(),
                    if token.is_some() { "has a revoked token" } else { "is missing" },
                    list.display()
                )),
                _ => {
                    self.issue(holder, roles)?;
                    holders.push(holder);
                }
            }
        }
        if problems.is_empty() { Ok(holders) } else { Err(Error::Invalid(problems.join("\n"))) }
    }
}
