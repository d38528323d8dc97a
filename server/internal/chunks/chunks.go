// Package chunks is how a node reads chunks that may be on other nodes. It performs no authorization.
package chunks

import (
	"github.com/kvd-io/kvd/server/internal/router"
)

// Config configures a Reader.
type Config struct {
	Replicas Replicas
	Router   *router.Router
}

// Reader reads the chunks of all namespaces. It is safe for concurrent use.
type Reader struct {
	cfg Config
}

// NewReader returns a Reader.
func NewReader(cfg Config) *Reader { return &Reader{cfg: cfg} }
