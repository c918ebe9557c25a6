//! `mesarch user`: manages the credentials of people and frameworks.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::Result;
use mesarch_mesos_api::acl::parse_credentials;
use mesarch_proto::security::{
    Empty, ImportUsersRequest, Name, ReadAccess, RemoveUserTokenRequest, SetUnixUserRequest, TokenRequest,
    User, import_users_request::Credential,
};
use serde_json::json;

use crate::admin_request::{
    Output, Target, ask_each_master, ask_security, change_security, listing, read_input,
};
use crate::commands::stack::lookup::{author, live_stacks};
use crate::duration::Span;
use crate::exit_status::usage;
use crate::format::utc;
use crate::messages::eprint;
use crate::process::{command_runtime, print};

const EXAMPLES: &str = "\
Examples:
  mesarch user add alice --team shop --config >alice.toml
                                                a file for MESARCH_CONFIG with masters, CA and token
  mesarch user add marathon --team shop         prints only the token
  mesarch user add oncall --read-only --ttl 7days
  mesarch user set alice --unix-user alice      her jobs run with her own files
  mesarch user token add alice --ttl 8h         one more token
  mesarch user import /etc/mesos/credentials    keeps the principals and secrets of Mesos
  mesarch user reset marathon                   replaces a token that was lost or leaked

A token works as the secret of HTTP Basic and as a Bearer token. A new user without a team or another flag may do only
what `mesarch acl` allows.";

/// Number of users in one request of an import. The leader computes a slow hash for each.
const IMPORTED_AT_ONCE: usize = 100;

/// Manages the credentials of people and frameworks
#[derive(clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Arguments {
    #[command(subcommand)]
    action: Action,
    #[command(flatten)]
    target: Target,
}

#[derive(clap::Subcommand)]
enum Action {
    /// Adds a user and prints its token, which cannot be shown again
    Add {
        /// The user's principal
        name: String,
        /// Make the user a member of this team; may be repeated
        #[arg(long, value_name = "TEAM", group = "access")]
        team: Vec<String>,
        /// Allow everything, including the management of users and masters
        #[arg(long, group = "access")]
        admin: bool,
        /// Let the user see the whole cluster, but no sandboxes and no variables of tasks
        #[arg(long, group = "access")]
        read_only: bool,
        /// Let the user read only metrics and the lists of machines and instances, as Prometheus and Traefik
        /// need
        #[arg(long, group = "access")]
        metrics_only: bool,
        /// Allow the name of a removed user, whose frameworks, reservations and ACL rules the new one gets
        #[arg(long)]
        inherit: bool,
        #[command(flatten)]
        token: NewToken,
    },
    /// Replaces all tokens of a user by a new one and prints it. Frameworks that use an old one are
    /// disconnected
    Reset {
        /// The user's principal
        name: String,
        #[command(flatten)]
        token: NewToken,
    },
    /// Gives a member of a team an account on the agents. The user's jobs and frameworks then run as that
    /// account, and no other member can enter them. Deployed stacks keep the account of the team
    Set {
        /// The user's principal
        name: String,
        /// An account that exists on all agents; '' for none. Stored jobs keep their account
        #[arg(long, value_name = "ACCOUNT")]
        unix_user: String,
    },
    /// Adds, lists and removes single tokens of a user
    #[command(subcommand)]
    Token(TokenAction),
    /// Removes a user and its frameworks without tasks. The others are disconnected, and removed after their
    /// failover timeout
    #[command(alias = "rm")]
    Remove {
        /// The user's principal
        name: String,
    },
    /// Lists all users
    #[command(alias = "ls")]
    List {
        /// Output format
        #[arg(long, short, default_value = "table")]
        output: Output,
    },
    /// Adds the users in a credentials file of Mesos; existing users stay as they are
    Import {
        /// JSON, or lines with a principal and a secret; - for standard input
        file: PathBuf,
        /// Allow the names of removed users, whose frameworks, reservations and ACL rules the new ones get
        #[arg(long)]
        inherit: bool,
    },
}

#[derive(clap::Subcommand)]
enum TokenAction {
    /// Gives a user one more token and prints it
    Add {
        /// The user's principal
        name: String,
        #[command(flatten)]
        token: NewToken,
    },
    /// Lists the tokens of a user. Masters forget the last use when they restart
    #[command(alias = "ls")]
    List {
        /// The user's principal
        name: String,
        /// Output format
        #[arg(long, short, default_value = "table")]
        output: Output,
    },
    /// Removes a token. Frameworks that use it are disconnected
    #[command(alias = "rm")]
    Remove {
        /// The user's principal
        name: String,
        /// Id from `mesarch user token list`
        id: String,
    },
}

#[derive(clap::Args)]
struct NewToken {
    /// Time until the token expires, such as 8h or 90d [default: never]
    #[arg(long, value_name = "TIME")]
    ttl: Option<Span>,
    /// Print a complete configuration file for MESARCH_CONFIG
    #[arg(long)]
    config: bool,
}

impl NewToken {
    fn request(&self, name: String) -> TokenRequest {
        TokenRequest { name, ttl_ms: self.ttl.map(Span::as_ms) }
    }
}

/// Names the kind of a user, with the words of the flags.
pub(super) fn access_name(is_admin: bool, read_access: ReadAccess) -> &'static str {
    match read_access {
        _ if is_admin => "admin",
        ReadAccess::Cluster => "read-only",
        ReadAccess::Metrics => "metrics-only",
        ReadAccess::None => "user",
    }
}

pub(crate) fn run(arguments: Arguments) -> Result<ExitCode> {
    command_runtime()?.block_on(execute(&arguments.target, arguments.action))?;
    Ok(ExitCode::SUCCESS)
}

async fn execute(target: &Target, action: Action) -> Result<()> {
    match action {
        Action::Add { name, team, admin, read_only, metrics_only, inherit, token } => {
            let read_access = match (read_only, metrics_only) {
                (true, _) => ReadAccess::Cluster,
                (_, true) => ReadAccess::Metrics,
                _ => ReadAccess::None,
            };
            let has_rights = admin || read_access != ReadAccess::None || !team.is_empty();
            let ttl_ms = token.ttl.map(Span::as_ms);

            let head = config_head(target, token.config).await?;
            let user = User {
                name,
                is_admin: admin,
                teams: team,
                read_access: read_access.into(),
                ttl_ms,
                has_password: false,
                inherits: inherit,
                unix_user: String::new(),
            };
            let token =
                change_security(target, async |mut client| client.add_user(user.clone()).await).await?;
            if !has_rights {
                eprint(&format!(
                    "{} may do what the ACLs allow; `mesarch team join` gives the rights of a team",
                    user.name
                ));
            }
            print_token(head, &token.text)
        }
        Action::Reset { name, token } => {
            let request = token.request(name);
            let head = config_head(target, token.config).await?;
            let token =
                change_security(target, async |mut client| client.reset_user(request.clone()).await).await?;
            print_token(head, &token.text)
        }
        Action::Set { name, unix_user } => {
            let request = SetUnixUserRequest { user: name, unix_user };
            change_security(target, async |mut client| client.set_unix_user(request.clone()).await).await?;
            let account = match request.unix_user.as_str() {
                "" => "the Unix user of the team".to_owned(),
                account => format!("the Unix user {account}, on agents that have root"),
            };
            print(&format!(
                "new jobs and frameworks of {} run as {account}; stored jobs keep their account\n",
                request.user
            ))
        }
        Action::Token(TokenAction::Add { name, token }) => {
            let request = token.request(name);
            let head = config_head(target, token.config).await?;
            let token =
                change_security(target, async |mut client| client.add_user_token(request.clone()).await)
                    .await?;
            print_token(head, &token.text)
        }
        Action::Token(TokenAction::List { name, output }) => list_tokens(target, Name { name }, output).await,
        Action::Token(TokenAction::Remove { name, id }) => {
            let request = RemoveUserTokenRequest { name, id };
            change_security(target, async |mut client| client.remove_user_token(request.clone()).await)
                .await?;
            print(&format!("removed the token {} of {}\n", request.id, request.name))
        }
        Action::Remove { name } => {
            change_security(target, async |mut client| client.remove_user(Name { name: name.clone() }).await)
                .await?;
            print(&format!("removed the user {name}\n"))?;

            let stacks = live_stacks(target).await;
            let own: Vec<&str> =
                stacks.iter().filter(|stack| author(stack) == name).map(|stack| &*stack.name).collect();
            if !own.is_empty() {
                eprint(&format!(
                    "{name} has deployed these stacks last, and they keep running: {}",
                    own.join(", ")
                ));
            }
            Ok(())
        }
        Action::List { output } => {
            let reply = ask_security(target, async |mut client| client.list_users(Empty {}).await).await?;
            let rows = reply.users.iter().map(|user| {
                let teams = if matches!(output, Output::Json) {
                    json!(user.teams)
                } else {
                    json!(user.teams.join(","))
                };
                let access = access_name(user.is_admin, user.read_access());
                let secret = if user.has_password { "password" } else { "token" };
                json!({ "name": user.name, "access": access, "teams": teams, "secret": secret, "unix_user": user.unix_user })
            });
            print(&listing(output, &["name", "access", "teams", "secret", "unix_user"], rows)?)
        }
        Action::Import { file, inherit } => import(target, &file, inherit).await,
    }
}

/// Each master knows only the uses that it has seen. The first answer provides the list.
async fn list_tokens(target: &Target, user: Name, output: Output) -> Result<()> {
    let answers =
        ask_each_master(target, usize::MAX, async |mut client| client.list_user_tokens(user.clone()).await)
            .await?;

    let all = || answers.iter().flat_map(|answer| &answer.credentials);
    let rows = answers.iter().take(1).flat_map(|answer| &answer.credentials).map(|token| {
        let last_use = all().filter(|other| other.id == token.id).filter_map(|other| other.last_use_ms).max();
        json!({ "id": token.id, "created": utc(token.created_ms), "expires": token.expires_ms.map(utc), "last_use": last_use.map(utc) })
    });
    print(&listing(output, &["id", "created", "expires", "last_use"], rows)?)
}

/// Returns the lines of a configuration file that need no token. They are read first, because a reset can end
/// the credential of this command.
pub(super) async fn config_head(target: &Target, is_wanted: bool) -> Result<Option<String>> {
    if !is_wanted {
        return Ok(None);
    }

    let roots = ask_security(target, async |mut client| client.get_authority(Empty {}).await).await?.roots;
    let members = super::ca::member_addresses(target).await?.split(',').map(str::to_owned).collect();
    let addresses = target.masters()?.before_members(members).join(",");
    Ok(Some(format!("master = {addresses:?}\nca = '''\n{roots}'''\n")))
}

fn print_token(config_head: Option<String>, token: &str) -> Result<()> {
    print(&config_head.map_or(format!("{token}\n"), |head| format!("{head}token = {token:?}\n")))
}

async fn import(target: &Target, file: &Path, inherits: bool) -> Result<()> {
    let pairs = parse_credentials(&read_input(file)?)
        .map_err(|error| usage(format!("{}: {error}", file.display())))?;
    eprint(&format!("changing the cluster at {}", target.masters()?.label()));

    let mut skipped = Vec::new();
    for (part, done) in pairs.chunks(IMPORTED_AT_ONCE).zip((0..).step_by(IMPORTED_AT_ONCE)) {
        if done > 0 {
            eprint(&format!("{done} of {} users are done", pairs.len()));
        }
        let credentials =
            part.iter().cloned().map(|(principal, secret)| Credential { principal, secret }).collect();
        let request = ImportUsersRequest { credentials, inherits };
        let reply =
            ask_security(target, async |mut client| client.import_users(request.clone()).await).await?;
        skipped.extend(reply.skipped);
    }

    if !skipped.is_empty() {
        eprint(&format!("these users exist and keep their secrets: {}", skipped.join(", ")));
    }
    print(&format!("imported {} users\n", pairs.len() - skipped.len()))
}
