package readthrough

import (
	"context"
	"io"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/origin/dirstore"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// A gatedDriver reads only if its gate returns nil.
type gatedDriver struct {
	origin.Driver
	gate func(context.Context) error
}

func (d gatedDriver) Read(ctx context.Context, r origin.Range) (origin.Object, io.ReadCloser, error) {
	if err := d.gate(ctx); err != nil {
		return origin.Object{}, nil, err
	}
	return d.Driver.Read(ctx, r)
}

// asRequester returns the context of a new requester, whose reads pass through a gate.
func (f *loadFixture) asRequester(gate func(context.Context) error) context.Context {
	dir := dirstore.New(strings.TrimPrefix(f.store.origin.raw.URL(), "file://"))
	open := func(path string) (origin.Driver, error) {
		d, err := dir.Open(path)
		return gatedDriver{d, gate}, err
	}
	var requesters origin.Requesters
	f.t.Cleanup(requesters.Add("id", origin.Store{URL: dir.URL, Open: open}))
	return origin.WithRequester(f.t.Context(), requesters.Get("id"))
}

func (f *loadFixture) loadFirst(ctx context.Context) *kvdv1.ItemError {
	c := &chunk{}
	wanted := &kvdv1.FetchRequest_Chunk{Key: []byte("key"), Version: []byte(f.object.Version), Size: f.object.Size}
	f.store.identify(c, wanted)
	f.store.load(ctx, []*chunk{c}, &hookedDestination{hook: func(string) {}}, func(*chunk) {})
	return c.result.GetError()
}

func TestRequestersShareOnlySuccess(t *testing.T) {
	for name, outcome := range map[string]error{
		"succeeds":     nil,
		"is denied":    origin.ErrDenied,
		"has expired":  origin.BadCredentials(origin.ErrDenied),
		"has no proxy": origin.ErrUnavailable,
		"hangs":        context.DeadlineExceeded,
		"ends":         context.Canceled,
	} {
		t.Run(name, func(t *testing.T) {
			testutil.Bubble(t, func(t *testing.T) {
				f := newLoadFixture(t)
				first, end := context.WithCancel(f.asRequester(func(ctx context.Context) error {
					time.Sleep(time.Millisecond)
					if name == "hangs" || name == "ends" {
						<-ctx.Done()
					}
					return outcome
				}))
				defer end()
				if name == "ends" {
					time.AfterFunc(time.Millisecond, end)
				}
				firstResult := make(chan *kvdv1.ItemError, 1)
				go func() { firstResult <- f.loadFirst(first) }()
				synctest.Wait()

				var hasRead atomic.Bool
				second := f.asRequester(func(context.Context) error {
					hasRead.Store(true)
					return nil
				})
				patient, cancel := context.WithTimeout(second, 2*maxSilence)
				defer cancel()
				require.Nil(t, f.loadFirst(patient))
				require.Equal(t, outcome != nil, hasRead.Load())

				failure := <-firstResult
				require.Equal(t, outcome != nil, failure != nil)
				require.Equal(t, name == "has expired", failure.GetDetail().GetOriginCredentials())
				require.Nil(t, f.loadFirst(second), "an outage of the first is its own")
			})
		})
	}
}
