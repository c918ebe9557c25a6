//! Text for people.

/// Joins the first few items, and says how many more there are.
pub fn first_few(items: impl IntoIterator<Item = impl ToString>) -> String {
    const ITEMS_MAX: usize = 5;
    let mut items = items.into_iter();
    let first: Vec<String> = items.by_ref().take(ITEMS_MAX).map(|item| item.to_string()).collect();
    match items.count() {
        0 => first.join(", "),
        more => format!("{} and {more} more", first.join(", ")),
    }
}

/// Quotes a text for a shell, if necessary. `quote` in the web UI's `app.js` does the same.
pub fn shell_word(text: &str) -> String {
    let is_plain = text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_-+=:,./@".contains(&byte));
    if is_plain && !text.is_empty() {
        return text.to_owned();
    }

    format!("'{}'", text.replace('\'', r"'\''"))
}

/// Returns the first `chars_max` characters, and marks a cut with `…`.
pub fn shortened(mut chars: impl Iterator<Item = char>, chars_max: usize) -> String {
    let mut text: String = chars.by_ref().take(chars_max).collect();
    text.extend(chars.next().map(|_| '…'));
    text
}

/// Returns true if a message reports a lack of disk space, in the words of Linux or of an agent. Other
/// programs, such as the Docker Engine, pass on only the text of such an error.
pub fn reports_full_disk(message: &str) -> bool {
    let message = message.to_lowercase();
    let phrases = ["no space left on device", "disk quota exceeded", "the disk of the agent is full"];
    phrases.iter().any(|phrase| message.contains(phrase))
}

/// Splits `SERVICE.SLOT` into its parts. A name has no slot if it does not end with a dot and a number, or if
/// all of it names a service, as `php8.1` may.
pub fn split_slot(name: &str, is_service: impl FnOnce(&str) -> bool) -> (&str, Option<u32>) {
    if is_service(name) {
        return (name, None);
    }

    let parts = name.rsplit_once('.').and_then(|(service, slot)| Some((service, Some(slot.parse().ok()?))));
    parts.unwrap_or((name, None))
}

/// Splits the id `NAME.SLOT.SUFFIX` of an instance into its parts. Only the name can have further dots.
pub fn split_instance_id(id: &str) -> Option<(&str, u32, &str)> {
    let (rest, suffix) = id.rsplit_once('.')?;
    let (name, slot) = rest.rsplit_once('.')?;
    Some((name, slot.parse().ok()?, suffix))
}

/// Separates the name of a service from the number of a one-off command. No service has it in its name.
const ONE_OFF_MARK: char = '@';

/// Returns the name of the job that runs a one-off command of a service.
pub fn one_off_name(service: &str, number: u64) -> String {
    format!("{service}{ONE_OFF_MARK}{number}")
}

/// Returns the service of such a job; `None` for another name.
pub fn service_of_one_off(job: &str) -> Option<&str> {
    job.split_once(ONE_OFF_MARK).map(|(service, _)| service)
}

/// Sorts numbers, and joins neighbors to ranges such as `8000-8010`.
pub fn number_ranges(numbers: impl IntoIterator<Item = u32>) -> Vec<String> {
    let numbers: std::collections::BTreeSet<u32> = numbers.into_iter().collect();
    let numbers: Vec<u32> = numbers.into_iter().collect();
    let text = |range: &[u32]| match range {
        [first, .., last] => format!("{first}-{last}"),
        single => single.iter().map(u32::to_string).collect(),
    };
    numbers.chunk_by(|number, next| number + 1 == *next).map(text).collect()
}

/// Like [`number_ranges`], for ports.
pub fn port_ranges(ports: impl IntoIterator<Item = u16>) -> Vec<String> {
    number_ranges(ports.into_iter().map(u32::from))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn neighboring_ports_form_a_range() {
        assert_eq!(port_ranges([65_535, 82, 80, 81, 53, 53]), ["53", "80-82", "65535"]);
    }

    #[test]
    fn the_name_of_a_service_may_end_like_a_slot() {
        let parts = ["php8.1", "php8.1.2"].map(|name| split_slot(name, |whole| whole == "php8.1"));
        assert_eq!(parts, [("php8.1", None), ("php8.1", Some(2))]);
        assert_eq!(split_instance_id("shop_php8.1.2.1f00-ab"), Some(("shop_php8.1", 2, "1f00-ab")));
    }

    #[test]
    fn long_lists_are_cut() {
        assert_eq!(first_few(1..=5), "1, 2, 3, 4, 5");
        assert_eq!(first_few(1..=7), "1, 2, 3, 4, 5 and 2 more");
    }
}
