//! Creates, deletes and redeems join tokens, and records each certificate that the leader has
//! signed.

use imbl::OrdMap;
use prost_types::Timestamp;
use trainyard_proto::v1::{Certificate, JoinTokenKind};
use trainyard_store::v1::{CreateJoinToken, Delete, IssueCertificate, RevokeCertificate};

use crate::apply::access::revocation::is_issuer;
use crate::apply::context::{Applied, Context, incomplete, required};
use crate::model::levels::Feature;
use crate::model::outcome::{Change, Refusal, RefusalKind, Reply};
use crate::model::replay::wording;
use crate::model::time;
use crate::rules::access::login::has_expired;
use crate::state::State;
use crate::state::nodes::is_live;

/// Most join tokens at a time.
const MAX_TOKENS: usize = 1_000;
/// How long an expired token is kept, so that a refusal can say that it has expired.
const REMEMBERED_MS: u64 = 30 * 24 * 3_600_000;
/// How long after a join the same key may repeat it without another use of the token.
const REPEAT_S: i64 = 30 * 60;

impl State {
    pub(in crate::apply) fn create_join_token(
        &mut self,
        context: &Context,
        command: &CreateJoinToken,
    ) -> Applied {
        let mut kept = command
            .token
            .clone()
            .ok_or_else(|| incomplete("join token"))?;
        let token = kept
            .token
            .as_mut()
            .ok_or_else(|| incomplete("join token"))?;
        let name = token.name.clone();
        if self.certificates.tokens.contains_key(&name) {
            return Err(Refusal::already_exists(&name));
        }
        let tokens = &mut self.certificates.tokens;
        forget(tokens, |kept| {
            let end = kept.token.as_ref().and_then(|token| token.expire_time);
            end.is_none_or(|end| time::passed(&time::after_ms(&end, REMEMBERED_MS), &context.now))
        });
        if tokens.len() >= MAX_TOKENS {
            let text = format!(
                "there are {MAX_TOKENS} join tokens, which is the maximum; delete some first"
            );
            return Err(Refusal::precondition(&name, text));
        }
        if token.kind() == JoinTokenKind::Unspecified {
            token.set_kind(JoinTokenKind::Node);
        }
        token.uses = token.uses.max(1);
        token.creation_time = Some(context.now);
        let reply = token.clone();
        tokens.insert(name, kept);
        Ok(Reply::JoinToken(reply))
    }

    pub(in crate::apply) fn delete_join_token(&mut self, command: &Delete) -> Applied {
        match self.certificates.tokens.remove(&command.name) {
            Some(_) => Ok(Reply::None),
            None => Err(Refusal::not_found(&command.name)),
        }
    }

    /// Remembers a certificate. Who has none yet needs a join token.
    pub(in crate::apply) fn issue_certificate(
        &mut self,
        context: &mut Context,
        command: &IssueCertificate,
    ) -> Applied {
        let certificate = required(&command.certificate, "certificate")?;
        if !command.join_token.is_empty() {
            self.use_join_token(&certificate.name, command, &context.now)?;
            if let Some(issued) = certificate.issue_time.filter(|_| command.expired.is_none()) {
                self.revoke_earlier(context, &certificate.name, issued.seconds);
            }
        }
        // That of an absent node tells the administrator why the node does not return.
        let (nodes, keeps_nodes) = (&self.nodes, self.level.has(Feature::RETURNING_NODES));
        let is_kept = |holder: &str| {
            let node = holder.strip_prefix("node/").filter(|_| keeps_nodes);
            node.is_some_and(|id| nodes.get(&format!("nodes/{id}")).is_some())
        };
        let issued = &mut self.certificates.issued;
        forget(issued, |old| {
            has_expired(old.expire_time.as_ref(), &context.now) && !is_kept(&old.name)
        });
        issued.insert(certificate.name.clone(), certificate.clone());
        Ok(Reply::None)
    }

    /// Revokes the certificates of an earlier holder of the name.
    fn revoke_earlier(&mut self, context: &mut Context, holder: &str, issued_s: i64) {
        let node = holder.strip_prefix("node/");
        let is_new = node.is_some_and(|id| self.node(&format!("nodes/{id}")).is_none());
        if is_new && !self.certificates.issued.contains_key(holder) {
            return;
        }
        let revoked = Certificate {
            name: holder.to_owned(),
            revoke_time: Some(Timestamp {
                seconds: issued_s.saturating_sub(1),
                nanos: 0,
            }),
            ..Certificate::default()
        };
        let revoked_before = &mut self.certificates.revoked;
        revoked_before.insert(holder.to_owned(), revoked);
        context.changed(Change::Certificates);
    }

    pub(in crate::apply) fn revoke_certificate(
        &mut self,
        context: &mut Context,
        command: &RevokeCertificate,
    ) -> Applied {
        let revoked = self.revoke(context, &command.name);
        let holder = self.holder_of(&command.name).unwrap_or_default();
        if let Some(id) = holder.strip_prefix("node/")
            && self.level.has(Feature::REVOCATION)
        {
            let name = format!("nodes/{id}");
            if let Some(node) = self.nodes.get_mut(&name) {
                node.certificate_revoked = true;
                context.changed(Change::Node(name));
            }
        }
        Ok(Reply::Certificate(revoked))
    }

    /// Revokes all certificates that a holder has got so far, or the one `serial/NUMBER`.
    pub(in crate::apply) fn revoke(&mut self, context: &mut Context, name: &str) -> Certificate {
        let revoked = Certificate {
            name: name.to_owned(),
            revoke_time: Some(context.now),
            ..Certificate::default()
        };
        let all = &mut self.certificates.revoked;
        all.insert(name.to_owned(), revoked.clone());
        context.changed(Change::Certificates);
        revoked
    }

    pub(in crate::apply) fn delete_join_tokens_of(&mut self, user: &str) {
        forget(&mut self.certificates.tokens, |kept| {
            kept.token
                .as_ref()
                .is_some_and(|token| token.user == user || is_issuer(user, token.origin.as_ref()))
        });
    }

    /// When the newest certificate of a holder was revoked.
    fn newest_revoked(&self, holder: &str) -> Option<Timestamp> {
        let newest = self.certificates.issued.get(holder);
        let issued = newest.and_then(|newest| newest.issue_time);
        let serial = newest.map_or("", |newest| newest.serial.as_str());
        self.revoked(holder, serial, issued.unwrap_or_default().seconds)
    }

    /// Admits the holder of a token, who gets this name.
    fn use_join_token(
        &mut self,
        holder: &str,
        command: &IssueCertificate,
        now: &Timestamp,
    ) -> Result<(), Refusal> {
        let (kind, noun) = if holder.starts_with("member/") {
            (JoinTokenKind::Member, "member")
        } else {
            (JoinTokenKind::Node, "node")
        };
        let refuse = |why: String| {
            let way = format!("`trainyard {noun} token create` creates a new one");
            Refusal::precondition(&command.join_token, format!("{why}; {way}"))
        };
        let kept = self.certificates.tokens.get(&command.join_token);
        let kept = kept.filter(|kept| kept.hash == command.token_hash);
        let mut kept = kept.cloned().ok_or_else(|| {
            refuse("this join token is unknown: it was revoked or not copied completely".into())
        })?;
        let token = kept
            .token
            .as_mut()
            .ok_or_else(|| incomplete("join token"))?;
        if let Some(end) = token.expire_time.filter(|end| time::passed(end, now)) {
            let [end, now] =
                [&end, now].map(|at| wording::moment(at, self.level, Timestamp::to_string));
            return Err(refuse(format!(
                "this join token expired at {end}, and the schedulers' clock says {now}"
            )));
        }
        if token.kind() != kind {
            let (admits, program) = match kind {
                JoinTokenKind::Member => ("hosts that run jobs", "trainyard-agent join"),
                JoinTokenKind::Node | JoinTokenKind::Unspecified => {
                    ("schedulers", "trainyard-scheduler join")
                }
            };
            return Err(refuse(format!(
                "this join token admits {admits}, by `{program}`"
            )));
        }
        let known = kept.keys.iter().position(|key| *key == command.key_hash);
        if let Some(other) =
            known.map(|place| token.joined.get(place).map_or("another", String::as_str))
            && other != holder
        {
            return Err(refuse(format!(
                "this join token was used with the same key for {other}"
            )));
        }
        let is_strict = self.level.has(Feature::REVOCATION);
        // Joins below this level have no time of their own.
        let created_s = token.creation_time.unwrap_or_default().seconds;
        if is_strict {
            kept.join_times.resize(kept.keys.len(), created_s);
        }
        let last_s = known.and_then(|place| kept.join_times.get(place).copied());
        if let Some(expired) = &command.expired {
            let is_repeat = last_s.is_some_and(|last_s| now.seconds - last_s <= REPEAT_S);
            self.check_return(expired, is_repeat, now)?;
        } else if is_strict {
            let has_admitted = token.joined.iter().any(|name| name == holder);
            // The second finds a host whose name another host has taken.
            let revoked = self.newest_revoked(holder).filter(|_| has_admitted);
            if let Some(time) = revoked.or_else(|| self.revoked(holder, "", last_s?)) {
                let time = wording::moment(&time, self.level, Timestamp::to_string);
                return Err(refuse(format!(
                    "this join token admitted {holder} before, whose certificate was revoked at {time}"
                )));
            }
            if last_s.is_some_and(|last_s| now.seconds.saturating_sub(last_s) > REPEAT_S) {
                return Err(refuse(format!(
                    "this join token admitted {holder} with the same key more than {} minutes ago",
                    REPEAT_S / 60
                )));
            }
        }
        // Else it is a repeat, because the first answer was lost.
        if known.is_none() {
            if token.joined.len() >= usize::try_from(token.uses).unwrap_or(usize::MAX) {
                return Err(refuse(format!(
                    "this join token has no uses left; it was used by {}",
                    brief(&token.joined)
                )));
            }
            if command.expired.is_none() {
                self.check_newcomer(holder)?;
                self.check_trusted_name(holder, &token.user)?;
            }
            token.joined.push(holder.to_owned());
            kept.keys.push(command.key_hash.clone());
        }
        if is_strict {
            // The time of the certificate, since its issue revokes all earlier ones.
            let issued = command.certificate.as_ref().and_then(|it| it.issue_time);
            let issued_s = issued.unwrap_or(*now).seconds;
            match known.and_then(|place| kept.join_times.get_mut(place)) {
                Some(last_s) => *last_s = issued_s,
                None => kept.join_times.push(issued_s),
            }
        }
        self.certificates
            .tokens
            .insert(command.join_token.clone(), kept);
        Ok(())
    }

    /// Refuses a node that returns with this certificate, unless it still holds its name.
    /// `is_repeat`: it has just returned, and the response may have been lost.
    fn check_return(
        &self,
        expired: &Certificate,
        is_repeat: bool,
        now: &Timestamp,
    ) -> Result<(), Refusal> {
        let (holder, issued_s) = (
            &expired.name,
            expired.issue_time.unwrap_or_default().seconds,
        );
        let newest = self.certificates.issued.get(holder);
        let is_revoked =
            |it: &Certificate, issued_s| self.revoked(holder, &it.serial, issued_s).is_some();
        let why = if is_revoked(expired, issued_s)
            || newest.is_some_and(|it| is_revoked(it, i64::MAX))
        {
            "was revoked"
        } else if !has_expired(expired.expire_time.as_ref(), now) {
            "has not expired"
        } else if !is_repeat && newest.is_some_and(|it| !has_expired(it.expire_time.as_ref(), now))
        {
            "was replaced by a newer one"
        } else {
            return Ok(());
        };
        let text = format!("the earlier certificate of {holder} {why}; join with a new key");
        Err(Refusal::precondition(holder, text))
    }

    /// Refuses to let a token claim a name that is in use.
    fn check_newcomer(&self, holder: &str) -> Result<(), Refusal> {
        let Some(id) = holder.strip_prefix("node/") else {
            if self.certificates.issued.contains_key(holder) {
                let text = format!("{holder} has a certificate already; try again");
                return Err(Refusal::new(RefusalKind::Aborted, holder, text));
            }
            return Ok(());
        };
        let name = format!("nodes/{id}");
        if self.node(&name).is_some_and(|node| is_live(&node)) {
            let text = format!(
                "{name} already exists: choose another name with --node, or, if this host replaces that node, first run trainyard node lost -n {id}"
            );
            return Err(Refusal::precondition(&name, text));
        }
        Ok(())
    }
}

/// Removes the entries that are no longer needed.
pub(super) fn forget<T: Clone>(from: &mut OrdMap<String, T>, is_old: impl Fn(&T) -> bool) {
    let old = from.iter().filter(|(_, kept)| is_old(kept));
    let old: Vec<String> = old.map(|(name, _)| name.clone()).collect();
    for name in old {
        from.remove(&name);
    }
}

/// The first few of many names.
fn brief(names: &[String]) -> String {
    match names {
        [first, second, third, _, ..] => {
            format!("{first}, {second}, {third} and {} more", names.len() - 3)
        }
        few => few.join(", "),
    }
}
