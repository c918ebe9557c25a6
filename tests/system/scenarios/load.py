"""Sends requests until SIGTERM, and prints one line for each: `ok URL ID` or `failed URL ID ERROR`.

load.py METHOD HOST URL...     each request has this header Host, and a POST has its ID as the body
"""

import itertools
import os
import signal
import ssl
import sys
import threading
import urllib.request

method, host, *urls = sys.argv[1:]
is_stopping = threading.Event()
signal.signal(signal.SIGTERM, lambda *_: is_stopping.set())
unverified = ssl._create_unverified_context()


def send(number, url):
    for count in itertools.count():
        name = f"{os.getpid()}-{number}-{count}"
        request = urllib.request.Request(url, name.encode() if method == "POST" else None, {"Host": host})
        try:
            urllib.request.urlopen(request, timeout=30, context=unverified).read()
            line = f"ok {url} {name}\n"
        except Exception as error:
            line = f"failed {url} {name} {error!r}\n"
        os.write(1, line.encode())
        if is_stopping.wait(float(os.environ["PAUSE"])):
            return


threads = [threading.Thread(target=send, args=pair) for pair in enumerate(urls)]
for thread in threads:
    thread.start()
for thread in threads:
    thread.join()
