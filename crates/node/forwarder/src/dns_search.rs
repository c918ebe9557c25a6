//! Applies the search domains of a container to outside names.
//!
//! A C library with the search domain `corp.example` turns `db` into `db.corp.example`: at once, after a lost
//! query, or after an answer without IPv6 addresses. No nameserver can tell that from a program that wants
//! `db.corp.example`. So containers have no search domains, and the forwarder searches once it knows that a
//! name is no service. It answers with a CNAME record, like the plugin `autopath` of CoreDNS.

use simple_dns::{CLASS, Name, Packet, PacketFlag, QTYPE, RCODE, ResourceRecord, TYPE, rdata::RData};

use crate::{
    dns::{TTL_SECONDS, Transport, failure},
    dns_relay::has_code,
};

/// Further search domains are ignored.
const DOMAINS_MAX: usize = 16;

/// Returns true if the name in a query has no dot.
pub(crate) fn has_short_name(query: &[u8]) -> bool {
    labels(query).len() == 1
}

fn labels(query: &[u8]) -> Vec<Vec<u8>> {
    let Ok(query) = Packet::parse(query) else { return Vec::new() };
    let Some(question) = query.questions.first() else { return Vec::new() };
    question.qname.as_bytes().map(<[u8]>::to_ascii_lowercase).collect()
}

/// Returns the reply to a query for an outside name. `ask` returns the reply for one exact name.
pub(crate) async fn resolve<F: Future<Output = Option<Vec<u8>>>>(
    query: &[u8],
    transport: Transport,
    domains: &[String],
    ask: impl Fn(Vec<u8>) -> F,
) -> Option<Vec<u8>> {
    // This domain has no names (RFC 6761). Containers get it where they must have a search domain.
    if labels(query).last().is_some_and(|label| label == b"invalid") {
        return Some(failure(query, RCODE::NameError));
    }

    // The order is that of the C library with its default, `ndots:1`.
    if has_short_name(query) {
        let found = search(query, transport, domains, &ask).await;
        return if found.is_some() { found } else { ask(query.to_vec()).await };
    }
    let reply = ask(query.to_vec()).await?;
    if !has_code(&reply, RCODE::NameError) {
        return Some(reply);
    }
    Some(search(query, transport, domains, &ask).await.unwrap_or(reply))
}

/// Answers from the first domain in which the name has records, or else from the first in which it exists.
async fn search<F: Future<Output = Option<Vec<u8>>>>(
    query: &[u8],
    transport: Transport,
    domains: &[String],
    ask: &impl Fn(Vec<u8>) -> F,
) -> Option<Vec<u8>> {
    let mut without_records = None;
    for domain in domains.iter().take(DOMAINS_MAX) {
        let Some(longer) = with_domain(query, domain) else { continue };
        let Some(reply) = ask(longer).await else { continue };
        let Ok(found) = Packet::parse(&reply) else { continue };
        if found.rcode() != RCODE::NoError {
            continue;
        }

        if !found.answers.is_empty() || found.has_flags(PacketFlag::TRUNCATION) {
            return as_alias(query, found, transport);
        }
        if without_records.is_none() {
            without_records = as_alias(query, found, transport);
        }
    }
    without_records
}

/// Appends a domain to the name in a query. Returns `None` unless the query looks for a host or a service.
fn with_domain(query: &[u8], domain: &str) -> Option<Vec<u8>> {
    let mut query = Packet::parse(query).ok()?;
    let question = query.questions.first_mut()?;
    let domain = domain.trim_matches('.');
    if domain.is_empty() || !matches!(question.qtype, QTYPE::TYPE(TYPE::A | TYPE::AAAA | TYPE::SRV)) {
        return None;
    }

    let name = format!("{}.{domain}", question.qname);
    question.qname = Name::new(&name).ok()?.into_owned();
    query.build_bytes_vec().ok()
}

/// Turns the reply for a longer name into the reply to `query`.
fn as_alias<'a>(query: &'a [u8], mut reply: Packet<'a>, transport: Transport) -> Option<Vec<u8>> {
    let query = Packet::parse(query).ok()?;
    let question = query.questions.first()?.clone();
    let target = RData::CNAME(reply.questions.pop()?.qname.into());
    reply.answers.insert(0, ResourceRecord::new(question.qname.clone(), CLASS::IN, TTL_SECONDS, target));
    reply.questions = vec![question];

    if reply.build_bytes_vec_compressed().ok()?.len() > transport.reply_bytes_max(&query) {
        reply.answers.clear();
        reply.name_servers.clear();
        reply.additional_records.clear();
        reply.set_flags(PacketFlag::TRUNCATION);
    }
    reply.build_bytes_vec_compressed().ok()
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use simple_dns::Question;

    use super::*;

    async fn nameserver(bytes: Vec<u8>) -> Option<Vec<u8>> {
        let mut reply = Packet::parse(&bytes).unwrap().into_reply();
        let name = reply.questions[0].qname.clone();
        let records = match name.to_string().as_str() {
            "wiki" | "wiki.a" | "empty.a" => 0,
            "wiki.b" | "wiki.b.a" | "wiki.eu.b" | "db.invalid.a" => 1,
            "many.a" => 30,
            _ => return Some(failure(&bytes, RCODE::NameError)),
        };

        let record = ResourceRecord::new(name, CLASS::IN, 1, RData::A(Ipv4Addr::LOCALHOST.into()));
        reply.answers = vec![record; records];
        reply.build_bytes_vec_compressed().ok()
    }

    #[tokio::test]
    async fn a_name_in_a_search_domain_is_an_alias() {
        let domains = [".", "a", "b."].map(str::to_owned);
        for (name, code, owners) in [
            ("wiki", RCODE::NoError, "wiki wiki.b"),
            ("wiki.b", RCODE::NoError, "wiki.b"),
            ("wiki.eu", RCODE::NoError, "wiki.eu wiki.eu.b"),
            ("empty", RCODE::NoError, "empty"),
            ("many", RCODE::NoError, ""),
            ("missing", RCODE::NameError, ""),
            ("db.invalid", RCODE::NameError, ""),
        ] {
            let mut query = Packet::new_query(7);
            let question = Question::new(Name::new_unchecked(name), TYPE::A.into(), CLASS::IN.into(), false);
            query.questions.push(question);
            let query = query.build_bytes_vec().unwrap();

            let bytes = resolve(&query, Transport::Udp, &domains, nameserver).await.unwrap();
            let reply = Packet::parse(&bytes).unwrap();
            let found: Vec<_> = reply.answers.iter().map(|record| record.name.to_string()).collect();
            assert_eq!((reply.id(), reply.rcode(), found.join(" ").as_str()), (7, code, owners), "{name}");
            assert_eq!(reply.questions[0].qname.to_string(), name);
            assert_eq!(reply.has_flags(PacketFlag::TRUNCATION), name == "many");
        }
    }
}
