package object

import (
	"cmp"
	"context"
	"fmt"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
)

// Add adds delta to the decimal integer that a key holds, and returns the sum.
func (ns *Namespace) Add(ctx context.Context, key []byte, delta int64, opts WriteOptions) (int64, error) {
	if origin := ns.Info().Origin; origin != "" {
		return 0, fmt.Errorf("add: %w: %s cannot hold counters; use a namespace without an origin, such as default",
			kvd.ErrInvalid, origin)
	}
	if err := cmp.Or(opts.check(), ns.CheckPut(key)); err != nil {
		return 0, fmt.Errorf("add: %w", err)
	}
	req := ns.putRequest(key, nil, &opts)
	req.Increment = &kvdv1.Increment{Delta: delta}
	resp, err := ns.send(ctx, &put{key: key, WriteOptions: opts}, req)
	if err != nil {
		return 0, err
	}
	_, err = ns.outcome("add", resp, &opts)
	return resp.GetSum(), err
}
