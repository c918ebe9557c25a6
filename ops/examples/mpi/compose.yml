# An MPI program with three ranks, as a gang. The agents need MPICH, Python and mpi4py below $MPI_PREFIX.
# A team needs `mesarch team add TEAM --agent-network`. MPI authenticates nobody: see ops/docs/how-to/engines.md.
#
#   MPI_PREFIX=/opt/mpich mesarch stack deploy ops/examples/mpi/compose.yml
#   mesarch job logs mpi/pi
name: mpi
services:
  pi:
    # Without `-m mpi4py`, a rank that exits or raises would wait in MPI_Finalize for the others.
    command: bash configs/launch.sh python3 -m mpi4py configs/pi.py
    environment:
      PATH: ${MPI_PREFIX:?}/bin:/usr/bin:/bin
    configs: [launch.sh, pi.py]
    deploy:
      mode: replicated-job
      replicas: 3
      resources:
        reservations: { cpus: 1, memory: 256M }
        limits: { memory: 256M }
    x-mesarch: { gang: true, timeout: 1h }
configs:
  launch.sh: { file: launch.sh }
  pi.py: { file: pi.py }
