package web

import (
	"embed"
	"encoding/json"
	"net/http"
	"path"

	"github.com/kvd-io/kvd/internal/ops/status"
)

// static holds the status page, which is plain JavaScript and has no build step. static/uplot is an
// unmodified copy of uPlot 1.6.32 from its npm package.
//
//go:embed static
var static embed.FS

// contentPolicy blocks inline scripts and all other hosts. It is a second line of defense against
// HTML injected through client names.
const contentPolicy = "default-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"

// serveStatic serves the status page's files. It needs no authentication because they contain no
// cluster data.
func serveStatic(w http.ResponseWriter, r *http.Request) {
	w.Header().Set("Content-Security-Policy", contentPolicy)
	w.Header().Set("X-Content-Type-Options", "nosniff")
	http.ServeFileFS(w, r, static, path.Join("static", r.URL.Path))
}

// serveStatus returns the data of the status page as JSON.
func (s *Server) serveStatus(w http.ResponseWriter, r *http.Request, n Node) {
	w.Header().Set("Cache-Control", "no-store")
	operator, namespaces, err := n.Authenticate(r)
	if err != nil {
		writeAuthError(w, err)
		return
	}
	snap, err := s.snapshots.get(r.Context(), n)
	if err != nil {
		http.Error(w, err.Error(), http.StatusServiceUnavailable)
		return
	}
	w.Header().Set("Content-Type", "application/json")
	// Encode fails if the browser has disconnected.
	_ = json.NewEncoder(w).Encode(status.NewView(snap, operator, namespaces))
}
