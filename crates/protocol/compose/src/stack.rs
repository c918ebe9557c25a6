//! The top level of a Compose file.

use std::collections::BTreeMap;

use mesarch_proto::stack::{Definition, Service};
use prost::Message;

use crate::field::Field;
use crate::service::{self, Draft};
use crate::volumes::Declarations;
use crate::{dependencies, network};

pub(crate) const SERVICES_MAX: usize = 100;
pub(crate) const NAME_BYTES_MAX: usize = 63;
const DEFINITION_BYTES_MAX: usize = 1 << 20;

/// Returns the name and the definition of the stack. `root` is a loaded document.
pub(crate) fn read(root: &Field) -> (String, Definition) {
    let mut top = root.mapping();
    top.take("version");
    top.take("models").refuse(service::NO_MODELS);

    let networks = network::declarations(&top.take("networks"));
    let name = top.take("name").text().unwrap_or_default();
    let declarations = Declarations::read(&mut top, &name);
    let services = top.take("services");
    let mut extension = top.take("x-mesarch").mapping();

    // The role decides which secrets and volumes a stack gets without consent, so the author of a file must
    // not choose it.
    extension.take("role").refuse("a file cannot choose its team or role; use --team");
    let definition = Definition {
        services: read_services(&services, &declarations, &networks),
        user: extension.take("user").text().unwrap_or_default(),
        ..Definition::default()
    };

    let bytes = definition.encoded_len();
    if bytes > DEFINITION_BYTES_MAX {
        services.error(format!(
            "the stack has {bytes} bytes with its files; the limit is {DEFINITION_BYTES_MAX}"
        ));
    }

    (name, definition)
}

fn read_services(
    field: &Field,
    declarations: &Declarations,
    networks: &network::ExternalNetworks,
) -> Vec<Service> {
    let entries = field.entries();
    if entries.is_empty() {
        field.error("a stack needs at least one service");
    }
    field.check_count(entries.len(), SERVICES_MAX);

    let mut mappings = Vec::new();
    let mut drafts = BTreeMap::new();
    for (name, entry) in entries.iter().take(SERVICES_MAX) {
        let is_allowed = |letter: char| letter.is_ascii_alphanumeric() || "-_.".contains(letter);
        if !(1..=NAME_BYTES_MAX).contains(&name.len()) || !name.chars().all(is_allowed) {
            entry.error(format!("a name has at most {NAME_BYTES_MAX} letters, digits, `-`, `_` and `.`"));
        }

        let mut fields = entry.mapping();
        let mut draft = Draft::default();
        draft.service.name = (*name).to_owned();
        fields.read(service::SERVICE, &mut draft);
        network::join(&mut draft, networks);
        mappings.push(fields);
        drafts.insert((*name).to_owned(), draft);
    }

    dependencies::resolve(&entries, &mut drafts);
    let read = mappings.into_iter().zip(drafts.into_values());
    read.map(|(fields, draft)| service::finish(fields, draft, declarations)).collect()
}
