#!/usr/bin/env bash
# Runs the examples of engines.md and spark.md in ops/docs/how-to with the real engines, as a member of a team with a quota.
source "$(dirname "$0")/../../../lab/lab.sh"

# The engines are large, so a case installs only its own.
case ${2:-} in
  mpi_*)
    needs mpich 5.0.2
    needs debian-mpich any
    ;;
  torchrun_*) needs pytorch 2.10.0 ;;
  ray_*) needs ray 2.61.0 ;;
  spark_*) needs spark4 4.3.0 ;;
esac
examples=$repository/ops/examples
stopped_the_gang='has stopped the gang: Command exited with status'
# shellcheck disable=SC2034 # `eventually` uses it.
wait_seconds=300

start_cluster() {
  printf '127.0.0.1 localhost\n127.0.1.1 %s\n10.0.0.11 node1\n10.0.0.12 node2\n' "$HOSTNAME" | replace_etc hosts
  add_lan 1 2
  bootstrap start_master
  with_join_token start_agent 1
  with_join_token start_agent 2
  await_agents 1 2

  mesarch team add lab --agent-network --limit 'cpus:8;mem:8G'
  mesarch user add alice --team lab --config >alice.toml
}

case_mpi_runs_one_rank_in_each_task_and_fails_with_any_rank() {
  start_cluster
  export MPI_PREFIX=${third_party["mpich"]}
  alice stack deploy "$examples/mpi/compose.yml"
  prints '3 ranks: pi is 3.141593' alice job logs mpi/pi

  # Five ranks need both agents, and share them. The other tasks must wait for task 0.
  cp -r "$examples/mpi" .
  # shellcheck disable=SC2016 # The task expands the variable.
  sed -i 's/replicas: 3/replicas: 5/; s/command: /&test $$MESARCH_GANG_RANK != 0 || sleep 15; /' mpi/compose.yml
  cat >>mpi/pi.py <<'END'
import os
assert int(os.environ["MESARCH_GANG_RANK"]) == world.rank
assert len(set(world.allgather(os.getcwd()))) == 5
assert len(set(world.allgather(os.environ["MESARCH_HOST"]))) == 2
END
  alice stack deploy mpi/compose.yml
  prints '5 ranks: pi is 3.141593' alice job logs mpi/pi

  cp "$examples"/mpi/* mpi
  echo 'raise SystemExit(7 if world.rank == 2 else 0)' >>mpi/pi.py
  fails_with 'status 7' alice stack deploy mpi/compose.yml
}

# deploy_mpi ARGUMENTS: runs the example with other arguments for launch.sh, and with the program pi.py of the folder `mpi`.
deploy_mpi() {
  sed "s|launch.sh python3 .*|launch.sh $1|; s/timeout: 1h/timeout: 2m/" "$examples/mpi/compose.yml" >mpi/compose.yml
  alice stack deploy mpi/compose.yml
}

# fails_with_an_early_exit LIBRARY: checks a rank that ends before MPI_Finalize, with and without an error.
fails_with_an_early_exit() {
  deploy_mpi "python3 configs/pi.py $1"
  fails_with "$stopped_the_gang 3\b" deploy_mpi "python3 configs/pi.py $1 3"
  fails_with "$stopped_the_gang 9\b" deploy_mpi "python3 configs/pi.py $1 0"
  eventually prints_nothing processes_named hydra_pmi_proxy
}

case_mpi_fails_if_a_rank_exits_early_and_works_with_two_versions() {
  start_cluster
  export MPI_PREFIX=${third_party["mpich"]}
  cp -r "$examples/mpi" .
  sed -i 's/^pi = /if world.rank == 2: raise SystemExit(3)\n&/' mpi/pi.py
  sed -i 's/timeout: 1h/timeout: 2m/' mpi/compose.yml
  fails_with "$stopped_the_gang 3\b" alice stack deploy mpi/compose.yml

  cp "$repository/tests/conformance/clients/engines/mpi_exit.py" mpi/pi.py
  fails_with_an_early_exit "$MPI_PREFIX/lib/libmpi.so.12"
  MPI_PREFIX=/usr fails_with_an_early_exit libmpich.so.12

  # A proxy that refuses its arguments is not started again.
  mkdir -p broken/bin
  cp /usr/bin/mpiexec.hydra broken/bin
  printf '#!/bin/sh\nexec /usr/bin/hydra_pmi_proxy --unknown\n' | install /dev/stdin broken/bin/hydra_pmi_proxy
  MPI_PREFIX=$work/broken fails_with "$stopped_the_gang 7\b" deploy_mpi true
  prints 'bad parameters' alice job logs mpi/pi
}

case_torchrun_trains_one_model_on_two_agents() {
  start_cluster
  TORCH_PREFIX=${third_party["pytorch"]} alice stack deploy "$examples/torchrun/compose.yml"
  prints 'rank 0: y = 3.00x + 2.00' alice job logs torchrun/train
  prints 'rank 1: y = 3.00x + 2.00' alice job logs torchrun/train
}

# Succeeds if this number of workers runs a task each.
has_ray_workers() {
  alice exec ray/head python3 - <<END
import ray
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

ray.init()
workers = [node["NodeID"] for node in ray.nodes() if node["Alive"] and "CPU" in node["Resources"]]
assert len(workers) == $1, workers
locate = ray.remote(lambda: ray.get_runtime_context().get_node_id())
for worker in workers:
    task = locate.options(scheduling_strategy=NodeAffinitySchedulingStrategy(worker, soft=False)).remote()
    assert ray.get(task, timeout=60) == worker
END
}

case_ray_scales_requires_its_token_and_returns_after_a_restart_of_its_head() {
  start_cluster
  RAY_PREFIX=${third_party["ray"]} RAY_HEAD=node1 RAY_AUTH_TOKEN=right alice stack deploy "$examples/ray/compose.yml"
  prints 'the sum is 328350' alice exec ray/head python3 - <"$examples/ray/squares.py"

  alice service scale ray/worker 3
  eventually has_ray_workers 3

  local status=("${third_party["ray"]}/bin/ray" status --address node1:6379)
  RAY_AUTH_MODE=token RAY_AUTH_TOKEN=right "${status[@]}"
  RAY_AUTH_MODE=token RAY_AUTH_TOKEN=wrong fails_with Authentication "${status[@]}"
  RAY_AUTH_MODE=disabled fails_with Authentication "${status[@]}"

  alice service restart ray/head
  eventually has_ray_workers 3

  alice stack rm ray --yes
  eventually prints_nothing processes_named raylet
}

case_spark_4_runs_without_an_account_and_requires_its_secret() {
  start_cluster
  export SPARK_HOME=${third_party["spark4"]}/spark SPARK_HOST=node1 SPARK_SECRET=the-right-secret
  cp -r "$examples/spark" .

  # The application waits for both workers, writes a file with Hadoop, and looks for the secret while its executors run.
  cat >>spark/squares.py <<'END'
    import os, subprocess, time
    while spark._jsc.sc().getExecutorMemoryStatus().size() < 3:
        time.sleep(0.5)
    assert spark.range(1000).repartition(4).count() == 1000
    spark.range(10).write.parquet(os.environ["RESULTS"])
    assert spark.read.parquet(os.environ["RESULTS"]).count() == 10

    assert os.getuid() > 2_000_000_000
    commands = subprocess.check_output(["ps", "-eww", "-o", "args"], text=True)
    assert commands.count("CoarseGrainedExecutorBackend") == 2
    assert os.environ["SPARK_SECRET"] not in commands
END
  mkdir --mode 777 results
  sed -i "s|^    SPARK_CONF_DIR.*|&\n    RESULTS: $work/results/numbers|; s/timeout: 1h/timeout: 10m/" spark/compose.yml
  alice stack deploy spark/compose.yml
  prints 'the sum is 328350' alice job logs spark/squares

  # Each web page listens only on loopback.
  local pages
  pages=$(alice service logs spark/master 2>&1 && alice service logs spark/worker 2>&1)
  [[ $(grep --count 'Bound .*WebUI to 127.0.0.1,' <<<"$pages") == 3 ]]

  local submit=("$SPARK_HOME/bin/spark-submit" --master spark://node1:7077 --conf spark.driver.host=10.0.0.1 --conf spark.ui.enabled=false)
  fails_with 'All masters are unresponsive' timeout 5m "${submit[@]}" "$examples/spark/squares.py"
  prints 'Expected SaslMessage' alice service logs spark/master

  alice stack rm spark --yes
  eventually prints_nothing processes_named java
}

run_case "$@"
