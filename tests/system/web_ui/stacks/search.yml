# For the screenshots. The indexer uses CPU time and memory in waves, so that its graphs show something.
name: search
configs:
  indexer:
    content: |
      import itertools, math, time
      for batch in itertools.count(1):
          index = b"x" * ((40 + 12 * (batch % 14)) << 20)
          end = time.process_time() + 0.15 + 0.12 * math.sin(batch / 3)
          while time.process_time() < end: pass
          print(f"INFO  indexed batch {batch}", flush=True)
          time.sleep(1)
services:
  query:
    command: while date; do sleep 60; done
    deploy: { replicas: 14, resources: { reservations: { cpus: "7", memory: 24G } } }
  indexer:
    command: python3 indexer.py
    configs: [{ source: indexer, target: indexer.py }]
    deploy: { resources: { reservations: { cpus: "0.5", memory: 512M } } }
