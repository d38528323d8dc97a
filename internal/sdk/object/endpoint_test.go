package object_test

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/server/servertest"
)

func TestClientOfAnotherServiceIsRefused(t *testing.T) {
	servertest.Virtual(t, func(t *testing.T) {
		const url = "s3://writable/"
		w := servertest.StartWritable(t, 1, 0, func(s *origin.Store) { s.Endpoint = "http://production:9000" })
		key := w.WriteFile("model", 1)
		env := map[string]string{"AWS_ENDPOINT_URL": "http://scratch:9000"}
		w.ClientConfig.Env = func(name string) string { return env[name] }

		cfg := w.ClientConfig
		cfg.Namespace = url
		for _, cfg.Writable = range []bool{false, true} {
			_, err := core.Dial(w.Ctx, cfg)
			require.ErrorIs(t, err, kvd.ErrInvalid)
			for _, text := range []string{"production:9000", "scratch:9000", core.UseClusterStoreVariable} {
				require.ErrorContains(t, err, text)
			}
		}

		unreadable := servertest.SecretFile(t, "\uFEFF[default]\nendpoint_url = http://scratch:9000\n")
		env = map[string]string{"AWS_CONFIG_FILE": unreadable}
		_, err := core.Dial(w.Ctx, cfg)
		require.ErrorIs(t, err, kvd.ErrInvalid)
		require.ErrorContains(t, err, unreadable)

		_, err = w.Dial("runs").Put(w.Ctx, key, nil)
		require.NoError(t, err, "a name means the same everywhere")
		for _, env = range []map[string]string{
			{},
			{"AWS_ENDPOINT_URL": "http://production:9000/"},
			{"AWS_ENDPOINT_URL": "http://proxy", core.UseClusterStoreVariable: "1"},
		} {
			_, err = w.Dial(url).Put(w.Ctx, key, nil)
			require.NoError(t, err, env)
		}
	})
}
