//! Chooses the role and the Unix user of a run. For a member of a team, they are those of the team, unless
//! the member has a Unix user of its own.

use anyhow::{Result, bail};
use mesarch_proto::security::Caller;
use mesarch_types::Role;

use super::Arguments;
use crate::commands::whoami;
use crate::exit_status::usage;

/// The values that depend on the flags and on the user's teams.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Placement {
    pub(super) role: String,
    /// `None` for the user of this process.
    pub(super) user: Option<String>,
    /// True if Docker containers may not use the network of the agent.
    pub(super) needs_own_network: bool,
}

impl Placement {
    pub(super) async fn find(arguments: &Arguments) -> Result<Self> {
        let has_credential = arguments.target.masters()?.access.credential().is_some();
        let caller =
            if has_credential { whoami::caller(&arguments.target).await? } else { Caller::default() };

        let mut placement = Self::of(&caller, arguments.role.as_deref(), arguments.user.as_deref())?;
        if arguments.preemptible {
            let role = Role::from(placement.role.as_str()).preemptible();
            placement.role = role.map_err(|error| usage(format!("--preemptible: {error}")))?.to_string();
        }
        Ok(placement)
    }

    fn of(caller: &Caller, role: Option<&str>, user: Option<&str>) -> Result<Self> {
        let role = match (role, &caller.teams[..]) {
            (Some(role), _) => role,
            (None, []) if has_no_rights(caller) => {
                bail!(
                    "you are in no team, and no ACL rule lets you run tasks; an administrator adds you with `mesarch team join TEAM {}`",
                    caller.name
                )
            }
            (None, []) => "*",
            (None, [team]) => &team.name,
            (None, teams) => {
                let names: Vec<&str> = teams.iter().map(|team| team.name.as_str()).collect();
                return Err(usage(format!(
                    "you are in the teams {}; choose one with --team",
                    names.join(", ")
                )));
            }
        };

        let team = caller.teams.iter().find(|team| role.split('/').next() == Some(&team.name));
        let own = Some(caller.unix_user.as_str()).filter(|account| !account.is_empty());
        let default = team.map(|team| own.unwrap_or(&team.unix_user));
        Ok(Self {
            role: role.to_owned(),
            user: user.or(default).map(str::to_owned),
            needs_own_network: team.is_some() && !caller.may_run_privileged,
        })
    }
}

/// Returns true if the masters would refuse the role `*`. That error would confuse a user who named no role.
fn has_no_rights(caller: &Caller) -> bool {
    !caller.name.is_empty() && !caller.is_admin && !caller.is_permissive && caller.rules.is_empty()
}

#[cfg(test)]
mod tests {
    use mesarch_proto::security::Team;

    use super::*;

    #[test]
    fn one_team_needs_no_flag_and_several_need_one() {
        let of = |teams: &[&str], role| {
            let team = |name: &&str| Team {
                name: (*name).to_owned(),
                unix_user: format!("u-{name}"),
                ..Team::default()
            };
            let caller = Caller { teams: teams.iter().map(team).collect(), ..Caller::default() };
            Placement::of(&caller, role, None)
                .ok()
                .map(|it| format!("{} {:?} {}", it.role, it.user, it.needs_own_network))
        };
        assert_eq!(of(&[], None).unwrap(), "* None false");
        assert_eq!(of(&["shop"], None).unwrap(), r#"shop Some("u-shop") true"#);
        assert_eq!(of(&["shop", "blog"], Some("blog/web")).unwrap(), r#"blog/web Some("u-blog") true"#);
        assert_eq!(of(&["shop", "blog"], None), None);
    }

    #[test]
    fn a_user_without_rights_is_told_to_join_a_team() {
        let ann = Caller { name: "ann".to_owned(), ..Caller::default() };
        assert!(Placement::of(&ann, None, None).unwrap_err().to_string().contains("team join TEAM ann"));
        for allowed in [
            Caller { is_admin: true, ..ann.clone() },
            Caller { is_permissive: true, ..ann.clone() },
            Caller { rules: vec![String::new()], ..ann.clone() },
        ] {
            assert_eq!(Placement::of(&allowed, None, None).unwrap().role, "*");
        }
    }
}
