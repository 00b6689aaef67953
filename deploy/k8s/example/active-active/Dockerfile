# The PostgreSQL image lacks pglogical, but its package repository provides it.
FROM postgres:15-bookworm
RUN apt-get update \
    && apt-get install -y --no-install-recommends postgresql-15-pglogical \
    && rm -rf /var/lib/apt/lists/*
