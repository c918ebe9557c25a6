"""Adds squares with Dask."""

import sys

from distributed import Client

from mesarch import Task
from mesarch.dask import MesarchCluster

worker = Task([sys.executable], cpus=1, mem=512)
with MesarchCluster(n_workers=1, worker=worker) as cluster, Client(cluster) as client:
    squares = client.map(lambda number: number**2, range(100))
    print(client.submit(sum, squares).result())
