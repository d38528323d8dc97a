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

// A Holder is embedded in a client. It has no exported members, so it adds nothing to the API.
type Holder struct{ held *Layers }

// Hold returns a Holder of l.
func Hold(l Layers) Holder { return Holder{held: &l} }

func (h Holder) stackLayers() *Layers { return h.held }

// Of returns the layers of a value that embeds a Holder.
func Of(c interface{ stackLayers() *Layers }) *Layers { return c.stackLayers() }
