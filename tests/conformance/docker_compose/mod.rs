//! Docker Compose: a project must have the same definition as the single file that `docker compose config`
//! makes of it.

mod long {
    use std::path::Path;

    use anyhow::{Result, anyhow, ensure};
    use mesarch_compose::{Deployer, Project};
    use mesarch_proto::mesos::v1::environment::Variable;
    use mesarch_proto::stack::Definition;
    use tokio::process::Command;

    use crate::support::script::{folder, installed};

    /// The folders in `projects`, each with flags.
    const CASES: [(&str, &[(&str, &str)]); 6] = [
        ("merge", &[]),
        ("merge", &[("--file", "compose.yaml")]),
        ("references", &[]),
        ("profiles", &[]),
        (
            "profiles",
            &[
                ("--file", "base.yaml"),
                ("--file", "stage.yaml"),
                ("--env-file", "live.env"),
                ("--profile", "all"),
            ],
        ),
        ("variables", &[]),
    ];

    /// Returns the name and the definition. Compose's output does not tell which variables to seal, so none
    /// is sealed.
    fn read(project: &Project) -> Result<(String, Definition)> {
        let mut file = mesarch_compose::read_project(project, Deployer::default())
            .map_err(|errors| anyhow!("{errors:?}"))?;
        let commands =
            file.definition.services.iter_mut().filter_map(|service| service.task.as_mut()?.command.as_mut());
        for variable in
            commands.filter_map(|command| command.environment.as_mut()).flat_map(|all| &mut all.variables)
        {
            let Some(sealed) = variable.secret.take().and_then(|secret| secret.value) else { continue };
            let value = Some(String::from_utf8(sealed.data.to_vec())?);
            *variable = Variable { name: variable.name.clone(), value, ..Variable::default() };
        }
        Ok((file.name, file.definition))
    }

    async fn compare(program: &Path, name: &str, flags: &[(&str, &str)]) -> Result<()> {
        let temporary = tempfile::tempdir()?;
        let copy = temporary.path().canonicalize()?.join(name);
        let original = folder("conformance/docker_compose").join("projects").join(name);
        ensure!(Command::new("cp").arg("--recursive").arg(original).arg(&copy).status().await?.success());
        let mut compose = Command::new(program);
        compose.env_clear().current_dir(&copy);
        let mut project = Project { folder: copy.clone(), ..Project::default() };
        for (flag, value) in flags {
            compose.arg(flag).arg(value);
            match *flag {
                "--file" => project.files.push(copy.join(value)),
                "--env-file" => project.env_files.push(copy.join(value)),
                _ => project.profiles.push((*value).to_owned()),
            }
        }
        let output = compose.arg("config").output().await?;
        ensure!(output.status.success(), "{name}: {}", String::from_utf8_lossy(&output.stderr));
        // Compose makes relative paths absolute, and these would be paths of the agent.
        let text = String::from_utf8(output.stdout)?.replace(&format!("{}/", copy.display()), "./");
        let resolved = copy.join("resolved.yaml");
        std::fs::write(&resolved, &text)?;
        let expected = read(&Project {
            files: vec![resolved],
            env_files: vec!["/dev/null".into()],
            profiles: vec!["*".to_owned()],
            ..Project::default()
        })?;
        let found = read(&project)?;
        ensure!(found == expected, "{name} {flags:?}:\n{found:?}\n{expected:?}\n{text}");
        Ok(())
    }

    #[tokio::test]
    #[ignore = "long"]
    async fn projects_resolve_as_in_docker_compose() {
        let program = installed("docker-compose", "5").await.unwrap().join("bin/docker-compose");
        for (name, flags) in CASES {
            compare(&program, name, flags).await.unwrap();
        }
    }
}
