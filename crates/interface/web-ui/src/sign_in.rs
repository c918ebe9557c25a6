//! The page for signing in. It shows nothing of the cluster but its name.

use maud::{DOCTYPE, html};

use crate::{
    Assets, Route, is_ui_path,
    layout::{home_link, name_or_default, styles},
};

/// The inputs of the page.
#[derive(Debug)]
pub struct SignIn<'a> {
    /// Name of the cluster; may be empty.
    pub cluster: &'a str,
    /// The files that the page links.
    pub assets: &'a Assets,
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
        if is_ui_path(path) && !matches!(Route::parse(path), Route::SignIn | Route::SignOut) {
            next
        } else {
            "/"
        }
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
                            p { "Your token is the " code { "secret" } " in your configuration file. An administrator creates one with " code { "mesarch user add" } "." }
                            @if let Some(message) = self.message { p.note.bad role="alert" { (message) } }
                            input type="hidden" name="next" value=(Self::target(self.next));
                            label {
                                span { "Token or password" }
                                input type="password" name="secret" autocomplete="current-password" required autofocus;
                            }
                            label {
                                span { "User " span.soft { "(only for a password)" } }
                                input name="user" autocomplete="username" autocapitalize="none";
                            }
                            div.acts { button.btn.primary { "Sign in" } }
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
        for next in
            ["", "//evil.example", "https://evil.example/ui/", "/\\evil.example", "/teardown", "/ui/sign-out"]
        {
            assert_eq!(SignIn::target(next), "/");
        }
    }
}
