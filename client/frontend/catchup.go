package frontend

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/internal/stack"
)

// catchUpPatience is how long [CatchUp] bears with an origin that does not answer. It is about as long
// as the origins' own SDKs retry.
const catchUpPatience = 5 * time.Second

// CatchUp makes the current revision of a prefix as recent as what reads see. Call it before taking a
// snapshot with [client.Client.Listing].
//
// In a cluster, reads see the current revision, so CatchUp does nothing. Without a cluster, reads follow
// the origin and nobody else refreshes, so CatchUp is a forced [client.Client.Refresh]. The exception is a commit of
// the Hugging Face Hub, which cannot change.
//
// Unlike Refresh, it does not wait out an outage of the origin, but returns [client.ErrOriginUnavailable] after a few
// seconds. The error names the last revision that has the prefix, which [client.Client.At] opens without the origin.
// If the origin neither answers nor fails, CatchUp logs the same and waits.
func CatchUp(ctx context.Context, c *client.Client, prefix []byte) error {
	layers, err := stack.Of(c).Connect(ctx)
	if err != nil {
		return err
	}
	if !layers.Cluster.Namespace().FollowsOrigin() {
		return nil
	}
	remedy, err := offlineRemedy(ctx, c, prefix)
	if err != nil {
		return err
	}
	ctx, giveUp := context.WithCancelCause(ctx)
	defer giveUp(nil)
	warn := sync.OnceFunc(func() {
		layers.Cluster.Config().Logger.Warn("waiting for a listing of " + layers.Objects.Info().Origin + remedy)
	})
	start := time.Now()
	watch := func(j client.Job) {
		switch {
		case time.Since(start) < catchUpPatience:
		case errors.Is(j.Err, client.ErrOriginUnavailable):
			giveUp(j.Err)
		case j.Objects == 0 && j.Finished.IsZero():
			warn()
		}
	}
	_, err = c.Refresh(ctx, prefix, client.RefreshOptions{Force: true, Progress: watch})
	if err == nil {
		return nil
	}
	if cause := context.Cause(ctx); errors.Is(cause, client.ErrOriginUnavailable) {
		err = cause
	}
	if errors.Is(err, client.ErrOriginUnavailable) {
		return fmt.Errorf("take a snapshot: %w%s", err, remedy)
	}
	return err
}

// offlineRemedy returns the end of a message that names the last revision that lists a prefix, or "" if there
// is none.
func offlineRemedy(ctx context.Context, c *client.Client, prefix []byte) (string, error) {
	revisions, err := c.Revisions(ctx)
	if err != nil {
		return "", err
	}
	for _, r := range revisions {
		if strings.HasPrefix(string(prefix), r.Prefix) {
			return fmt.Sprintf("; to read what is cached of revision %[1]s, from %[2]s, "+
				"use --revision %[1]s with kvd mount, or revision='%[1]s' in Python",
				r.ID, r.Created.Local().Format(time.DateTime)), nil
		}
	}
	return "", nil
}
