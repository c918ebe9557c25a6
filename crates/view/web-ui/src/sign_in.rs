//! The page for signing in. It shows nothing of the cluster but its name and its issuers.

use maud::{DOCTYPE, html};

use crate::{
    Assets, Route, is_public_path, is_ui_path,
    layout::{home_link, name_or_default, styles},
    route::encode,
};

/// Maximum length of the address that follows the sign-in, in bytes. It must fit into a cookie.
const TARGET_BYTES_MAX: usize = 2000;

/// An issuer through which people sign in.
#[derive(Debug)]
pub struct IssuerLink<'a> {
    /// Name of the issuer.
    pub name: &'a str,
    /// The address of the web UI to which the issuer sends browsers back. The flow must begin there, because
    /// of its cookie.
    pub ui_url: Option<&'a str>,
}

/// The inputs of the page.
#[derive(Debug)]
pub struct SignIn<'a> {
    /// Name of the cluster; may be empty.
    pub cluster: &'a str,
    /// The files that the page links.
    pub assets: &'a Assets,
    /// The issuers for people.
    pub issuers: Vec<IssuerLink<'a>>,
    /// The path and query that the browser opens afterwards.
    pub next: &'a str,
    /// The result of the last attempt.
    pub message: Option<&'a str>,
}

impl SignIn<'_> {
    /// The path of [`Route::SignIn`].
    pub const PATH: &'static str = "/ui/sign-in";

    /// Returns `next` if it is a page of this site that can follow the sign-in, and otherwise the overview.
    pub fn target(next: &str) -> &str {
        let path = next.split('?').next().unwrap_or_default();
        let is_page = is_ui_path(path) && !is_public_path(path) && Route::parse(path) != Route::SignOut;
        if is_page && next.len() <= TARGET_BYTES_MAX { next } else { "/" }
    }

    /// Returns the path of [`Route::FinishCodeFlow`].
    pub fn callback_path(issuer: &str) -> String {
        format!("{}/{issuer}/callback", Self::PATH)
    }

    /// The URL of [`Route::BeginCodeFlow`]. It is a link, because the content security policy lets no form
    /// lead to the provider.
    fn url_of(&self, issuer: &IssuerLink<'_>) -> String {
        let base = issuer.ui_url.unwrap_or_default();
        format!("{base}{}/{}?next={}", Self::PATH, issuer.name, encode(Self::target(self.next)))
    }

    /// Writes the page.
    pub fn render(&self) -> String {
        let name = name_or_default(self.cluster);
        let page = html! {
            (DOCTYPE)
            html lang="en" {
                head { (styles(self.assets, "Sign in", name)) }
                body {
                    header.top { (home_link(name)) }
                    main {
                        form.confirm.sign-in method="post" action=(Self::PATH) {
                            h1 { "Sign in" }
                            @if let Some(message) = self.message { p.note.bad role="alert" { (message) } }
                            @for issuer in &self.issuers {
                                p { a.btn.primary href=(self.url_of(issuer)) { "Sign in with " (issuer.name) } }
                            }
                            p { "Your token is the value of " code { "token" } " in your configuration file. An administrator creates one with " code { "mesarch user add" } "." }
                            input type="hidden" name="next" value=(Self::target(self.next));
                            label {
                                span { "Token or password" }
                                input type="password" name="secret" autocomplete="current-password" required autofocus[self.issuers.is_empty()];
                            }
                            label {
                                span { "User " span.soft { "(only for a password)" } }
                                input name="user" autocomplete="username" autocapitalize="none";
                            }
                            div.acts { button.btn.primary[self.issuers.is_empty()] { "Sign in" } }
                        }
                    }
                }
            }
        };
        page.into_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signing_in_leads_only_to_pages_of_this_site() {
        for next in ["/", "/?a=b", "/ui/tasks?q=x"] {
            assert_eq!(SignIn::target(next), next);
        }
        for next in [
            "",
            "//evil.example",
            "https://evil.example/ui/",
            "/\\evil.example",
            "/teardown",
            "/ui/sign-out",
            "/ui/sign-in/corp",
        ] {
            assert_eq!(SignIn::target(next), "/");
        }
    }
}
