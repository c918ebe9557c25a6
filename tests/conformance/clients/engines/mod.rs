//! Real engines on secure clusters. Each test runs the case with its name from a script in this folder.

mod long {
    use anyhow::Result;

    use crate::system::scenarios::{MINUTES_MAX, programs, run_within};

    async fn run_case(script: &str, case: &str) -> Result<()> {
        let script = format!("../conformance/clients/engines/{script}");
        run_within(MINUTES_MAX, &script, &programs()?, &[case.into()]).await
    }

    #[tokio::test]
    #[ignore = "long"]
    async fn mpi_runs_one_rank_in_each_task_and_fails_with_any_rank() {
        run_case("examples.sh", "mpi_runs_one_rank_in_each_task_and_fails_with_any_rank").await.unwrap();
    }

    #[tokio::test]
    #[ignore = "long"]
    async fn mpi_fails_if_a_rank_exits_early_and_works_with_two_versions() {
        run_case("examples.sh", "mpi_fails_if_a_rank_exits_early_and_works_with_two_versions").await.unwrap();
    }

    #[tokio::test]
    #[ignore = "long"]
    async fn ray_scales_requires_its_token_and_returns_after_a_restart_of_its_head() {
        run_case("examples.sh", "ray_scales_requires_its_token_and_returns_after_a_restart_of_its_head")
            .await
            .unwrap();
    }

    #[tokio::test]
    #[ignore = "long"]
    async fn spark_4_runs_without_an_account_and_requires_its_secret() {
        run_case("examples.sh", "spark_4_runs_without_an_account_and_requires_its_secret").await.unwrap();
    }

    #[tokio::test]
    #[ignore = "long"]
    async fn torchrun_trains_one_model_on_two_agents() {
        run_case("examples.sh", "torchrun_trains_one_model_on_two_agents").await.unwrap();
    }

    #[tokio::test]
    #[ignore = "long"]
    async fn four_teams_get_right_results_through_a_failover_and_a_preemption() {
        run_case("shared_cluster.sh", "four_teams_get_right_results_through_a_failover_and_a_preemption")
            .await
            .unwrap();
    }
}
