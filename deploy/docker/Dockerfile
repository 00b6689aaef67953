# One image for the daemons, the mount and the command line.
#   docker build -f deploy/docker/Dockerfile -t dfs:0.8 .
# The daemons run as user dfs (uid 7400); only a FUSE mount needs root and /dev/fuse.
# BASE is Debian with `python3` and its pip on PATH. Add a digest to it for a reproducible build.
ARG BASE=python:3.15-slim-bookworm

# The base has no bytecode of the standard library, and the daemons' user could not write it.
FROM $BASE AS system
RUN apt-get update \
 && apt-get upgrade -y \
 && apt-get install -y --no-install-recommends ca-certificates e2fsprogs fuse3 libfuse3-3 tini xfsprogs \
 && rm -rf /var/lib/apt/lists/* /var/cache/apt/* \
 && python3 -c 'import compileall, sysconfig; compileall.compile_dir(sysconfig.get_path("stdlib"), quiet=2)'

# The dependencies have their own stages and layer, so that they are installed again only when their list changes.
FROM system AS requirements
WORKDIR /src
COPY pyproject.toml ./
RUN python3 -c 'import sys, tomllib; \
project = tomllib.load(sys.stdin.buffer)["project"]; \
extras = [project["optional-dependencies"][name] for name in sys.argv[1:]]; \
print(*sum(extras, project["dependencies"]), sep="\n")' \
    mount s3 csi dashboard fsspec < pyproject.toml > requirements.txt

FROM system AS dependencies
RUN apt-get update \
 && apt-get install -y --no-install-recommends gcc libc6-dev libfuse3-dev pkg-config
WORKDIR /src
COPY --from=requirements /src/requirements.txt ./
COPY requirements.lock ./
RUN python3 -m venv --without-pip /opt/dfs \
 && python3 -m pip --python /opt/dfs/bin/python install --no-cache-dir -c requirements.lock -r requirements.txt
RUN find /opt/dfs -name "*.so" -exec strip --strip-unneeded {} +

FROM dependencies AS build
COPY pyproject.toml README.md LICENSE ./
COPY dfs dfs
COPY metadata metadata
COPY chunkserver chunkserver
COPY fuse fuse
COPY deploy/build_hook.py deploy/
# The build reads the commit from git's HEAD and branches. COPY needs one source that always exists.
# In a linked work tree they are outside the context: pass --build-arg DFS_COMMIT=$(git rev-parse HEAD).
COPY LICENSE .gi[t] .git/
ARG DFS_COMMIT
RUN python3 -m pip --python /opt/dfs/bin/python install --no-cache-dir --no-deps --root /staged .

FROM system
RUN ln -s /opt/dfs/bin/mount.dfs /opt/dfs/bin/umount.fuse.dfs /opt/dfs/bin/umount.fuseblk.dfs /sbin/ \
 && useradd --uid 7400 --create-home --home-dir /var/lib/dfs dfs
COPY --from=dependencies /opt/dfs /opt/dfs
# A backup timer would end with its container, so the pod or service `backup` runs the policies.
ENV PATH=/opt/dfs/bin:$PATH LANG=C.UTF-8 PYTHONUNBUFFERED=1 PYTHONSAFEPATH=1 MALLOC_ARENA_MAX=2 DFS_BACKUP_TIMER=0
USER 7400:7400
WORKDIR /var/lib/dfs
HEALTHCHECK --start-period=60s --timeout=10s CMD ["python", "-m", "dfs.healthcheck"]
ENTRYPOINT ["tini", "--"]
CMD ["dfs", "--help"]
COPY --from=build /staged/opt/dfs /opt/dfs
