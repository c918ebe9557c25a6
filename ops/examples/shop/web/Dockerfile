FROM debian:stable-slim
RUN apt-get update && apt-get install --yes --no-install-recommends python3 python3-psycopg2
COPY shop.py /
CMD ["python3", "/shop.py"]
