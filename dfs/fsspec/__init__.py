"""The fsspec adapter, which gives pandas, pyarrow and dask the URLs `dfs://VOLUME/PATH`."""
