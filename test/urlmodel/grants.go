package urlmodel

import (
	"context"
	"fmt"
	"path"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/api/kvd"
	"github.com/kvd-io/kvd/client/admin"
	"github.com/kvd-io/kvd/internal/base/objecturl"
	"github.com/kvd-io/kvd/test/testutil"
)

// This file has the rule for nested grants, and what happens to the sessions whose token has lapsed.

// grantProject adds the ordinary users: a team, and jobs that read its dataset and save in their own directories.
func (r *run) grantProject(ctx context.Context) {
	r.addUser(ctx, "vision/", true)
	r.addUser(ctx, "vision/pets/", false)
	r.addUser(ctx, "vision/trials/alpha/", true)
	r.addUser(ctx, "vision/trials2/", true)
}

func (r *run) addUser(ctx context.Context, dir string, mayWrite bool) {
	u := &user{name: fmt.Sprint("user", r.nextSerial()), dir: dir, mayWrite: mayWrite}
	r.logf("%s is granted /%s (write: %t)", u.name, u.dir, u.mayWrite)
	if r.cfg.IdleTime > 0 {
		u.tokenFile = filepath.Join(r.t.TempDir(), "token")
	}
	r.issueToken(ctx, u)
	r.users = append(r.users, u)
	r.granted[u.dir] = true
}

func (r *run) issueToken(ctx context.Context, u *user) {
	grant := admin.Grant{Namespace: r.cfg.URL + u.dir, Read: true, Write: u.mayWrite}
	token, info, err := r.admin.CreateToken(ctx, admin.TokenSpec{Name: u.name, Grants: []admin.Grant{grant}})
	require.NoError(r.t, err)
	u.token, u.tokenID = token, info.ID
	if u.tokenFile != "" {
		// The file's real time may not have advanced, so its size must differ.
		testutil.ReplaceFile(r.t, u.tokenFile, []byte(token+strings.Repeat("\n", r.nextSerial())))
	}
}

// teamOf returns the team of a session in the cluster that is about to open.
func (r *run) teamOf(h *handle) string {
	mayJoin := r.hasTenants && h.user == r.users[0]
	for grant := range r.granted {
		isNarrower := len(grant) > len(h.user.dir) && strings.HasPrefix(h.dir, grant)
		mayJoin = mayJoin || (isNarrower && r.hadOtherWriter(h, grant))
	}
	if mayJoin {
		return h.String()
	}
	return r.cfg.URL + h.user.dir
}

// hadOtherWriter reports whether a user with another grant than h's has ever opened a part of dir for writing.
func (r *run) hadOtherWriter(h *handle, dir string) bool {
	return slices.ContainsFunc(r.writers, func(other *handle) bool {
		isOther := other.user.dir != h.user.dir || other.user == r.users[0]
		return isOther && strings.HasPrefix(other.dir, dir)
	})
}

// rivals returns the open writers of other teams that may keep h from a directory. A writer that has opened
// more than h's grant keeps it from nothing, and no writer keeps it from what lies above that writer's grant.
func (r *run) rivals(h *handle, dir string) []*handle {
	return slices.DeleteFunc(slices.Clone(r.handles), func(other *handle) bool {
		isRival := other.writable && other.inCluster() && other.team != h.team && objecturl.Overlap(other.dir, dir) &&
			strings.HasPrefix(other.dir, h.user.dir) && strings.HasPrefix(dir, other.user.dir)
		return !isRival
	})
}

// mayRefuseOpen reports whether a writer may be refused. It joins a rival whose grant its own covers.
func (r *run) mayRefuseOpen(h *handle) bool {
	isWider := func(other *handle) bool { return len(other.user.dir) < len(h.user.dir) }
	return slices.ContainsFunc(r.rivals(h, h.dir), isWider)
}

// mayRefuseChange reports whether an open writer may be kept from changing a key.
func (r *run) mayRefuseChange(h *handle, key string) bool {
	dir, _ := path.Split(key)
	isDirty := slices.ContainsFunc(r.model.changes, func(c change) bool {
		return c.team != h.team && strings.HasPrefix(c.key, dir) && strings.HasPrefix(dir, c.grant)
	})
	return h.inCluster() && (isDirty || len(r.rivals(h, dir)) > 0)
}

// tryPut is like put for a key that another team may be using.
func (r *run) tryPut(ctx context.Context, h *handle, key string) {
	v := r.model.newVersion(absent)
	r.logf("%v tries to put version %d of /%s", h, v, key)
	if err := h.Put(ctx, h.relative(key), r.model.values[v]); err != nil {
		r.requireFailure(h, err, kvd.ErrDenied)
		return
	}
	r.record(h, key, v)
}

// lapse leaves a user's sessions without a valid token for so long that the cluster may collect their cache.
func (r *run) lapse(ctx context.Context, h *handle) {
	u := h.user
	r.logf("the token of %s lapses", u.name)
	require.NoError(r.t, r.admin.RevokeToken(ctx, u.tokenID))
	// Cached data would delay a collection by a day.
	_, err := r.admin.Evict(ctx, r.cfg.URL+u.dir, admin.EvictOptions{Force: true})
	require.NoError(r.t, err)
	time.Sleep(2 * r.cfg.IdleTime)
	r.logf("%s gets a new token", u.name)
	r.issueToken(ctx, u)
	for _, h := range r.handles {
		if h.user == u {
			r.resume(ctx, h)
		}
	}
}

// resume checks that a session reads again after a lapse. If it is fenced, it remains as a reader.
func (r *run) resume(ctx context.Context, h *handle) {
	r.logf("%v resumes", h)
	_, err := h.List(ctx, "")
	require.NoError(r.t, err)
	namespaces, err := r.admin.Namespaces(ctx)
	require.NoError(r.t, err)
	isKept := slices.ContainsFunc(namespaces, func(ns admin.Namespace) bool { return ns.ID == h.namespace })
	if isKept {
		return
	}
	r.logf("    its cache was collected")
	if h.writable {
		r.requireFailure(h, h.Put(ctx, "fixed", "fenced"), kvd.ErrFenced)
	}
	h.fenced = true
	h.writable = false
	h.team = h.String()
	r.list(ctx, h)
	r.getAll(ctx, h)
}

// namespaceID returns the ID of the namespace that a new session has opened.
func (r *run) namespaceID(ctx context.Context, h *handle) uint32 {
	ns, err := r.admin.Namespace(ctx, h.SDK().Namespace())
	require.NoError(r.t, err)
	return ns.ID
}
