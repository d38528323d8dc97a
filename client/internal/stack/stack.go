// Package stack gives package diag the layers behind a client.Client without exporting them.
package stack

import (
	"github.com/kvd-io/kvd/client/internal/chunk"
	"github.com/kvd-io/kvd/client/internal/object"
	"github.com/kvd-io/kvd/client/internal/read"
	"github.com/kvd-io/kvd/client/internal/session"
)

// Layers holds the parts of a client.
type Layers struct {
	Cluster *session.Cluster
	Records *read.Reader
	Chunks  *chunk.Reader
	Objects *object.Namespace
}

// Hidden is embedded in a client. It has no exported members, so it adds nothing to the API.
type Hidden struct{ layers *Layers }

// Hide returns l as a Hidden.
func Hide(l Layers) Hidden { return Hidden{layers: &l} }

func (h Hidden) stackLayers() *Layers { return h.layers }

// Of returns the layers of a value that embeds Hidden.
func Of(c interface{ stackLayers() *Layers }) *Layers { return c.stackLayers() }
