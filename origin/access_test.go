package origin_test

import (
	"context"
	"io"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/origin/dirstore"
)

// A laxDriver ignores the conditions of writes. It can deny the data of objects, but not their
// descriptions, as S3 does to a role that may not use the bucket's encryption key.
type laxDriver struct {
	origin.Driver
	denyData bool
	puts     int
}

func (d *laxDriver) Read(ctx context.Context, r origin.Range) (origin.Object, io.ReadCloser, error) {
	if d.denyData {
		return origin.Object{}, nil, origin.ErrDenied
	}
	return d.Driver.Read(ctx, r)
}

func (d *laxDriver) Put(context.Context, origin.Write, *origin.Payload) (string, error) {
	d.puts++
	return "version", nil
}

func TestCheckAccess(t *testing.T) {
	ctx := t.Context()
	creator, dir := tree(t, "old")
	driver := &laxDriver{}
	store := dirstore.New(dir)
	store.Open = func(path string) (_ origin.Driver, err error) {
		driver.Driver, err = dirstore.New(dir).Open(path)
		return driver, err
	}
	o := origin.OpenForTest(t, store, "")
	o.RequireMark(fixedID, nil)
	o.RequirePermit(func(context.Context) error {
		t.Error("the check has asked for a permit, which marks an idle namespace as dirty")
		return nil
	})

	require.NoError(t, o.CheckAccess(ctx, ""))
	require.Zero(t, driver.puts, "a missing mark was created")

	require.NoError(t, creator.Mark(ctx, "id"))
	for range 3 {
		require.NoError(t, o.CheckAccess(ctx, ""))
	}
	require.Equal(t, 1, driver.puts, "a store that ignores conditions was written again")

	driver.denyData = true
	require.ErrorIs(t, o.CheckAccess(ctx, ""), origin.ErrDenied)
}
