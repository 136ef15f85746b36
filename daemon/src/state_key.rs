//! The key with which `kubectl purelb` reads `/state`.
//!
//! The plugin's requests come through `pods/proxy`, which removes the `Authorization` header, and its user may have no
//! token at all. So each program publishes a key in an object that only the plugin's role can read, and accepts that
//! key in [`KEY_HEADER`]. Checking it needs no API server.
//!
//! Users paste those objects into bug reports, so each day has its own key, which starts with the day's number. A key
//! is accepted until the key of the second day after it, or of any later day, is published.

use std::fmt;
use std::sync::Arc;

use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use crds::state::KEY_HEADER;
use hmac::{Hmac, KeyInit, Mac};
use hyper::HeaderMap;
use k8s_openapi::jiff::Timestamp;
use sha2::{Digest, Sha256};
use tokio::sync::watch;

const DERIVATION_LABEL: &[u8] = b"purelb state key";
/// The default gossip key of PureLB's chart, which anyone can look up.
const PUBLIC_GOSSIP_KEY: &str = "8sb7ikA5qHwQQqxc";
const SECONDS_PER_DAY: i64 = 24 * 60 * 60;

/// The keys that a program accepts. By default it accepts none. Clones share the keys.
#[derive(Clone, Default)]
pub struct StateKey {
    /// The secret from which each day's key is derived. Without one, the keys are random.
    secret: Option<Arc<str>>,
    /// The newest key is last.
    accepted: Arc<watch::Sender<Vec<String>>>,
}

impl StateKey {
    /// Returns the keys that all agents share. Because they are derived, the published key stays valid for an agent
    /// that starts without the API server. They don't reveal the gossip key.
    ///
    /// # Errors
    /// Fails if the gossip key is public, and the system has no random numbers to use instead.
    pub fn from_gossip_key(gossip_key: &str, now: Timestamp) -> anyhow::Result<Self> {
        let secret = if gossip_key == PUBLIC_GOSSIP_KEY {
            random_text()?
        } else {
            gossip_key.to_owned()
        };
        let keys = Self {
            secret: Some(secret.into()),
            ..Self::default()
        };

        let today = day_number(now);
        keys.accept(&keys.key_for_day(today - 1)?);
        keys.accept(&keys.key_for_day(today)?);
        Ok(keys)
    }

    /// Returns the key to publish at this time. Call [`Self::accept`] once it is published.
    ///
    /// # Errors
    /// Fails if the system has no random numbers.
    pub fn generate(&self, now: Timestamp) -> anyhow::Result<String> {
        self.key_for_day(day_number(now))
    }

    fn key_for_day(&self, day: i64) -> anyhow::Result<String> {
        let text = match &self.secret {
            Some(secret) => {
                let hmac = Hmac::<Sha256>::new_from_slice(secret.as_bytes())?;
                let hmac = hmac.chain_update(DERIVATION_LABEL).chain_update(day.to_be_bytes());
                BASE64_URL_SAFE_NO_PAD.encode(hmac.finalize().into_bytes())
            }
            None => random_text()?,
        };
        Ok(format!("{day}.{text}"))
    }

    /// Whether a published key is due to be replaced.
    pub fn is_outdated(key: &str, now: Timestamp) -> bool {
        day_of_key(key) != Some(day_number(now))
    }

    /// Accepts a published key. Of the others, only the previous day's stays valid, because a client may just have read
    /// it.
    pub fn accept(&self, key: &str) {
        let previous_day = day_of_key(key).and_then(|day| day.checked_sub(1));
        self.accepted.send_modify(|keys| {
            keys.retain(|old| previous_day.is_some() && day_of_key(old) == previous_day);
            keys.push(key.to_owned());
        });
    }

    /// Returns the newest accepted key.
    pub fn get(&self) -> Option<String> {
        self.accepted.borrow().last().cloned()
    }

    /// Whether a request has an accepted key. Comparing digests keeps the response time from revealing a prefix of the
    /// key.
    pub(crate) fn is_in(&self, headers: &HeaderMap) -> bool {
        let Some(sent) = headers.get(KEY_HEADER).filter(|sent| !sent.is_empty()) else {
            return false;
        };
        let keys = self.accepted.borrow();
        keys.iter().any(|key| Sha256::digest(key) == Sha256::digest(sent))
    }
}

fn day_number(time: Timestamp) -> i64 {
    time.as_second() / SECONDS_PER_DAY
}

fn day_of_key(key: &str) -> Option<i64> {
    key.split_once('.')?.0.parse().ok()
}

fn random_text() -> anyhow::Result<String> {
    let mut bytes = [0; 32];
    getrandom::fill(&mut bytes)?;
    Ok(BASE64_URL_SAFE_NO_PAD.encode(bytes))
}

impl fmt::Debug for StateKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("StateKey(..)")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers_with(key: &str) -> HeaderMap {
        HeaderMap::from_iter([(KEY_HEADER.parse().unwrap(), key.parse().unwrap())])
    }

    const GOSSIP_KEY: &str = "0123456789abcdef";

    fn noon_of(day: i64) -> Timestamp {
        Timestamp::from_second(day * SECONDS_PER_DAY + SECONDS_PER_DAY / 2).unwrap()
    }

    fn agent_keys(gossip_key: &str, day: i64) -> StateKey {
        StateKey::from_gossip_key(gossip_key, noon_of(day)).unwrap()
    }

    #[test]
    fn agents_with_a_secret_gossip_key_share_a_key() {
        let derive = |gossip_key| agent_keys(gossip_key, 100).get().unwrap();
        assert_eq!(derive(GOSSIP_KEY), derive(GOSSIP_KEY));
        assert_ne!(derive(GOSSIP_KEY), derive("0123456789abcdeF"));
        assert_ne!(derive(PUBLIC_GOSSIP_KEY), derive(PUBLIC_GOSSIP_KEY));
    }

    #[test]
    fn key_expires_on_the_second_day() {
        for keys in [StateKey::default(), agent_keys(GOSSIP_KEY, 100)] {
            let publish = |day| {
                let key = keys.generate(noon_of(day)).unwrap();
                keys.accept(&key);
                key
            };
            let pasted = publish(100);
            assert!(!StateKey::is_outdated(&pasted, noon_of(100)) && StateKey::is_outdated(&pasted, noon_of(101)));

            // A key that couldn't be published doesn't replace the published one.
            keys.generate(noon_of(105)).unwrap();
            publish(101);
            assert!(keys.is_in(&headers_with(&pasted)));

            let current = publish(102);
            assert!(keys.is_in(&headers_with(&current)) && !keys.is_in(&headers_with(&pasted)));
            assert!(!keys.is_in(&headers_with(&pasted.replacen("100.", "102.", 1))));
        }
    }

    #[test]
    fn restarted_agent_accepts_only_recent_keys() {
        let published = headers_with(&agent_keys(GOSSIP_KEY, 100).get().unwrap());
        let is_accepted = [100, 101, 102].map(|day| agent_keys(GOSSIP_KEY, day).is_in(&published));
        assert_eq!(is_accepted, [true, true, false]);
    }

    #[test]
    fn only_the_current_key_is_accepted() {
        let key = StateKey::default();
        assert!(!key.is_in(&HeaderMap::new()) && !key.is_in(&headers_with("")));
        key.accept("");
        assert!(!key.is_in(&headers_with("")));

        key.accept("old");
        key.clone().accept("new");
        assert!(key.is_in(&headers_with("new")));
        for wrong in ["old", "ne", "newer", ""] {
            assert!(!key.is_in(&headers_with(wrong)), "{wrong}");
        }
        assert!(!format!("{key:?}").contains("new"));
    }
}
