"""Ends rank 2 before MPI_Finalize, as a C program can, while the others run on: mpi_exit.py LIBRARY [STATUS]

Debian's mpi4py works only with Open MPI, so this program calls the library itself.
"""

import ctypes
import os
import signal
import sys

MPI_COMM_WORLD = 0x44000000

mpi = ctypes.CDLL(sys.argv[1], ctypes.RTLD_GLOBAL)
mpi.MPI_Init(None, None)
mpi.MPI_Barrier(MPI_COMM_WORLD)

if len(sys.argv) > 2:
    if os.environ["PMI_RANK"] == "2":
        os._exit(int(sys.argv[2]))
    # A message to the dead rank could fail with a status of its own.
    signal.pause()

mpi.MPI_Finalize()
