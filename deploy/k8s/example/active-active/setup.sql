-- Makes two running, empty servers with pglogical replicate to each other. Run it once, from anywhere:
--   POSTGRES_PASSWORD=... psql -f setup.sql
-- It stops with an error if a step takes longer than 60 seconds; `-v seconds=N` changes that.
\set ON_ERROR_STOP on
\set QUIET on
\getenv password POSTGRES_PASSWORD
\if :{?seconds} \else \set seconds 60 \endif
\set options '-c statement_timeout=' :seconds 's'
\setenv PGOPTIONS :options
\setenv PGCONNECT_TIMEOUT :seconds
-- The addresses of the servers, for this script and for each other
\set one 'host=pair-0.pair dbname=postgres user=postgres tcp_user_timeout=10000 password=' :password
\set two 'host=pair-1.pair dbname=postgres user=postgres tcp_user_timeout=10000 password=' :password
\o /dev/null

-- PostgreSQL 15.19 and later load only the output plugins listed in output_plugin_libraries. Earlier
-- versions do not start if postgresql.conf names that setting, so it is set here, where it exists.
-- The trial slot then reports what else prevents logical decoding; pglogical would retry silently.
SELECT $sql$
    DO $$ BEGIN
        PERFORM set_config(name, concat_ws(', ', nullif(setting, ''), 'pglogical_output'), false)
        FROM pg_settings WHERE name = 'output_plugin_libraries' AND setting !~ 'pglogical_output';
        IF FOUND THEN
            ALTER ROLE CURRENT_USER SET output_plugin_libraries FROM CURRENT;
        END IF;
    END $$
$sql$ AS allow_plugin, $sql$
    SELECT pg_drop_replication_slot(slot_name)
    FROM pg_create_logical_replication_slot('trial', 'pglogical_output', temporary := true)
$sql$ AS try_plugin, $sql$
    DO $$ BEGIN
        PERFORM pglogical.wait_for_subscription_sync_complete(sub_name) FROM pglogical.subscription;
    EXCEPTION WHEN query_canceled THEN
        RAISE 'the subscription of server % did not start within %',
            (SELECT node_name FROM pglogical.pglogical_node_info()), current_setting('statement_timeout')
        USING HINT = 'The logs of the two servers name the cause. Correct it, '
            'and run this script again on two empty servers.';
    END $$
$sql$ AS wait_for_subscription \gset

\connect :one
:allow_plugin;
:try_plugin;
\connect :two
:allow_plugin;
:try_plugin;

\connect :one
CREATE EXTENSION pglogical;
SELECT pglogical.create_node('one', :'one');

\connect :two
CREATE EXTENSION pglogical;
SELECT pglogical.create_node('two', :'two');
-- No forward_origins: what came from the other server is not sent back to it
SELECT pglogical.create_subscription('from_one', :'one', synchronize_data := false, forward_origins := '{}');
:wait_for_subscription;

\connect :one
SELECT pglogical.create_subscription('from_two', :'two', synchronize_data := false, forward_origins := '{}');
:wait_for_subscription;

-- Replicate new tables automatically; pglogical alone requires adding each table on both servers
SELECT pglogical.replicate_ddl_command($ddl$
    CREATE FUNCTION public.replicate_new_tables() RETURNS event_trigger LANGUAGE plpgsql AS $$
    BEGIN
        PERFORM pglogical.replication_set_add_table('default', objid)
        FROM pg_event_trigger_ddl_commands() JOIN pg_class ON oid = objid
        WHERE object_type = 'table' AND NOT in_extension
            AND relpersistence = 'p';  -- temporary and unlogged ones cannot be
    END $$;
    CREATE EVENT TRIGGER replicate_new_tables ON ddl_command_end
        WHEN TAG IN ('CREATE TABLE', 'CREATE TABLE AS', 'SELECT INTO')
        EXECUTE FUNCTION public.replicate_new_tables();
    ALTER EVENT TRIGGER replicate_new_tables ENABLE ALWAYS;
$ddl$);
