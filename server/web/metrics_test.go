package web_test

import (
	"fmt"
	"net/http"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/server/servertest"
)

func TestMetricsShowOnlyTheCallersURLs(t *testing.T) {
	servertest.WithURLs(t, func(t *testing.T, u servertest.URLFixture) {
		team, _ := u.Grant(u.URL("data"))
		u.Grant(u.URL("data2"))
		for dir, key := range map[string]string{"data": "train/cats/0", "data2": "0"} {
			_, err := u.Dial(u.URL(dir)).Get(u.Ctx, []byte(key))
			require.NoError(t, err)
		}
		require.NoError(t, u.Define("named", "data2", false))
		data, err := u.Admin.Namespace(u.Ctx, u.URL("data"))
		require.NoError(t, err)
		require.NoError(t, u.Nodes[0].Cluster.Meta.CatchUp(u.Ctx))
		w := startWeb(t, false)
		w.SetNode(u.Nodes[0])
		scrape := func(token string) string {
			w.token = token
			return string(w.get("/metrics", http.StatusOK))
		}

		for _, token := range []string{"", "expired"} {
			metrics := scrape(token)
			require.NotContains(t, metrics, "://")
			require.Contains(t, metrics, fmt.Sprintf(`namespace="#%d"`, data.ID))
			require.Contains(t, metrics, `namespace="named"`)
		}
		require.Contains(t, scrape(team), u.URL("data"))
		require.NotContains(t, scrape(team), u.URL("data2"))
		require.Contains(t, scrape(servertest.RootToken), u.URL("data2"))
	})
}
