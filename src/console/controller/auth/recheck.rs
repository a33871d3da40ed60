//! Asks the identity provider regularly whether its users still have their access.
//!
//! Invariant: a refusal only suspends an account, because providers also refuse the refresh token
//! of a user who has merely signed out.

use std::time::Duration;

use anyhow::anyhow;

use pontoon_console_db::accounts::external::RefreshableAccount;
use pontoon_console_provisioning::now_ms;

use crate::auth::Authenticator;
use crate::sso::SingleSignOn;

/// The pause between two passes over all accounts.
const RECHECK_INTERVAL: Duration = Duration::from_secs(300);

impl Authenticator {
    /// Keeps the accounts that have a session or an API token in line with the provider.
    pub(crate) async fn recheck_forever(&self, sso: &SingleSignOn) {
        loop {
            if let Err(error) = self.recheck_all(sso).await {
                tracing::warn!("cannot confirm all users with the identity provider: {error:#}");
            }
            tokio::time::sleep(RECHECK_INTERVAL).await;
        }
    }

    async fn recheck_all(&self, sso: &SingleSignOn) -> anyhow::Result<()> {
        let accounts = self
            .store
            .refreshable_accounts(sso.issuer(), None, now_ms())?;
        let mut result = Ok(());
        for account in accounts {
            let checked = self.recheck(sso, account).await;
            result = result.and(checked);
        }
        result
    }

    async fn recheck(&self, sso: &SingleSignOn, account: RefreshableAccount) -> anyhow::Result<()> {
        let store = &self.store;
        let name = account.name.as_str();
        let mut refresh_token = account.refresh_token.clone();
        let answer = sso.flow.refresh(&account.subject, &mut refresh_token).await;

        // A sign-in in the meantime has brought a newer answer.
        let current = store.refreshable_accounts(sso.issuer(), Some(name), now_ms())?;
        if !current.contains(&account) {
            return Ok(());
        }
        if refresh_token != account.refresh_token {
            store.set_refresh_token(name, &refresh_token)?;
        }

        match answer {
            Ok(user) => self
                .synchronize(&user)?
                .map(drop)
                .map_err(|why| anyhow!(why.0)),
            Err(refusal) if refusal.ends_access() => {
                store.suspend_account(name)?;
                let text = format!(
                    "member {name} is signed out, and their API tokens are refused until they sign \
                     in again: {refusal}"
                );
                for org in store.organizations_of(name)? {
                    self.note_in(&org.id, "single sign-on", "members", &text);
                }
                Ok(())
            }
            Err(refusal) => Err(anyhow!(refusal.with_cause())),
        }
    }
}
