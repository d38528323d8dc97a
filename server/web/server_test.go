package web

import (
	"net/http"
	"net/http/httptest"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/base/hostcheck"
)

func TestForeignHostGetsOnlyPublicPaths(t *testing.T) {
	handler := new(Server).routes(Config{Pprof: true, Hosts: hostcheck.New()})
	refused := func(host, path string) bool {
		w := httptest.NewRecorder()
		handler.ServeHTTP(w, httptest.NewRequest(http.MethodGet, "http://"+host+path, nil))
		return w.Code == http.StatusForbidden
	}
	for path, public := range map[string]bool{
		"/": false, "/api/status": false, "/debug/pprof/heap": false,
		"/healthz": true, "/readyz": true, "/metrics": true,
	} {
		require.Equal(t, !public, refused("evil.example:7403", path), path)
		require.False(t, refused("10.0.0.1:7403", path), path)
	}
}
