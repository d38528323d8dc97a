package state

import (
	"context"
	"errors"
	"fmt"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/objecturl"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
)

// Settings say where in a bucket or directory a cluster saves its state.
type Settings struct {
	Stores []origin.Store
	// Name is the state's canonical URL, or "" if the cluster saves none.
	Name string
}

// Validate checks the name. It performs no I/O.
func (s Settings) Validate() error {
	if s.Name == "" {
		return nil
	}
	if _, err := objecturl.ParseDir(s.Name); err != nil {
		return fmt.Errorf("--state: %w", err)
	}
	st, err := openStore(s.Stores, s.Name)
	if err != nil {
		return err
	}
	st.close()
	return nil
}

// checkNoOverlap returns a status error if the origin of ns overlaps the prefix of the state with
// the given name, because the namespace's clients could then read or write that state.
func checkNoOverlap(name string, ns *kvdv1.NamespaceInfo) error {
	if name != "" && ns.GetOrigin() != "" && objecturl.Overlap(name, ns.GetOrigin()) {
		return rpcerr.Invalid("%s overlaps the cluster's state %s, which clients must not reach; "+
			"move the files to a directory beside the state, or create a cluster whose --state is in a bucket of its own",
			ns.GetOrigin(), name)
	}
	return nil
}

// Inherit prepares the spec of a cluster that is about to be created. It copies the hash seed and
// the number of shards from the state, which makes the cluster a successor of those that used the
// state before. It creates the state if there is none. An error wraps ErrInvalid if retrying cannot
// help.
func (s Settings) Inherit(ctx context.Context, spec *kvdv1.ClusterSpec) error {
	err := errSuperseded
	for errors.Is(err, errSuperseded) && ctx.Err() == nil {
		err = s.inherit(ctx, spec)
	}
	if errors.Is(err, origin.ErrDenied) || errors.Is(err, origin.ErrMisconfigured) {
		return fmt.Errorf("the state %w: %w", ErrInvalid, err)
	}
	return err
}

func (s Settings) inherit(ctx context.Context, spec *kvdv1.ClusterSpec) error {
	spec.State = s.Name
	if s.Name == "" {
		return nil
	}
	own, err := openStore(s.Stores, s.Name)
	if err != nil {
		return err
	}
	defer own.close()
	r, err := own.newestOrPrepare(ctx)
	if err != nil {
		return err
	}
	if _, err := own.verify(ctx, r); err != nil {
		return err
	}
	// The bucket has no saved state yet. Create its first record now, with this cluster's seed for
	// hashing keys. If several clusters start at once, only one creation succeeds, and the others
	// retry and adopt the seed in that record.
	if r == nil {
		r = firstRecord(spec)
		if err := own.append(ctx, r); err != nil {
			return err
		}
	}
	spec.HashSeed = r.GetHashSeed()
	spec.Shards = r.GetShards()
	spec.Generation = r.GetGeneration() + 1
	return nil
}

func firstRecord(spec *kvdv1.ClusterSpec) *kvdv1.StateRecord {
	return &kvdv1.StateRecord{Number: 1, HashSeed: spec.GetHashSeed(), Shards: spec.GetShards(), Released: true}
}
