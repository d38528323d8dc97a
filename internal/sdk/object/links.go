package object

import (
	"context"
	"errors"
	"math"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/origin"
)

// impossibleVersion is far above the versions of a cluster's writes and of an origin's objects.
const impossibleVersion = math.MaxUint64

// CheckDeleteLinks returns [kvd.ErrInvalid] if a symbolic link in the origin forbids deleting a key. It lets a rename
// fail before it copies anything, and leaves all other errors to the rename itself.
func (ns *Namespace) CheckDeleteLinks(ctx context.Context, key []byte) error {
	var err error
	switch {
	case !origin.IsHierarchical(ns.Info().Origin):
	case ns.direct != nil:
		err = fromOrigin(ns.direct.origin.CheckLinks(ctx, string(key), origin.DeleteChange))
	default:
		// Only the cluster can see the links, and it checks them before the condition of a delete.
		_, err = ns.Delete(ctx, key, WriteOptions{IfVersion: impossibleVersion})
	}
	if errors.Is(err, kvd.ErrInvalid) {
		return err
	}
	return nil
}
