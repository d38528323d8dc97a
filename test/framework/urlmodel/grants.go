package urlmodel

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/objecturl"
	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// A right includes the lesser ones.
type right int

const (
	read right = iota + 1
	readWrite
)

func (r right) String() string { return [...]string{"none", "read", "read,write"}[r] }

// grants are a user's rights by directory.
type grants map[string]right

func (g grants) dirs() []string { return slices.Sorted(maps.Keys(g)) }

// allow reports whether the grants give a right to a key or directory.
func (g grants) allow(want right, name string) bool {
	return slices.ContainsFunc(g.dirs(), func(dir string) bool { return g[dir] >= want && strings.HasPrefix(name, dir) })
}

func (g grants) overlap(dir string) bool {
	return slices.ContainsFunc(g.dirs(), func(granted string) bool { return objecturl.Overlap(granted, dir) })
}

// A user is root or a tenant, who has a token with grants.
type user struct {
	grants
	name           string
	token, tokenID string
	tokenFile      string // empty unless the token can lapse
	revoked        bool
}

// projects are ways to divide a dataset and checkpoints between a team and its jobs.
var projects = []struct {
	team grants
	jobs []grants
}{
	{ // The jobs share a directory.
		team: grants{"vision/pets/": readWrite, "vision/trials/": readWrite},
		jobs: []grants{{"vision/pets/": read, "vision/trials/": readWrite}},
	},
	{ // Each job has its own.
		team: grants{"vision/pets/": readWrite, "vision/trials/": readWrite, "vision/trials2/": readWrite},
		jobs: []grants{
			{"vision/pets/": read, "vision/trials/": readWrite},
			{"vision/pets/": read, "vision/trials2/": readWrite},
		},
	},
	{ // The job's grants lie inside the team's, so they must be refused.
		team: grants{"vision/": readWrite},
		jobs: []grants{{"vision/pets/": read, "vision/trials/alpha/": readWrite}},
	},
}

func (r *run) newUser(role string, g grants) *user {
	u := &user{name: fmt.Sprint(role, r.nextSerial()), grants: g}
	if r.cfg.IdleTime > 0 {
		u.tokenFile = filepath.Join(r.t.TempDir(), "token")
	}
	return u
}

func (r *run) grantProject(ctx context.Context) {
	project := pick(r, projects)
	r.tryGrant(ctx, r.newUser("team", project.team))
	for _, job := range project.jobs {
		r.tryGrant(ctx, r.newUser("job", job))
	}
}

// grantRandom adds a tenant with one or two grants.
func (r *run) grantRandom(ctx context.Context) {
	g := grants{}
	for range 1 + r.rand.IntN(2) {
		g[r.pickBoundary(ctx)] = pick(r, []right{read, readWrite, readWrite, readWrite})
	}
	u := r.newUser("user", g)
	if anyNested(g.dirs()) || r.oneIn(2) {
		r.tryGrant(ctx, u)
		return
	}
	r.grant(ctx, u)
}

// grant adds a tenant, and makes room for it if necessary.
func (r *run) grant(ctx context.Context, u *user) {
	if !r.tryGrant(ctx, u) {
		r.makeRoom(ctx, u.dirs())
		require.True(r.t, r.tryGrant(ctx, u), "the remedy does not work")
	}
}

// tryGrant adds a tenant. It returns false if that is refused with good reason.
func (r *run) tryGrant(ctx context.Context, u *user) bool {
	r.logf("%s is granted %v", u.name, u.grants)
	accepted := r.tryBoundaries(ctx, u.dirs(), func() error { return r.createToken(ctx, u) })
	if accepted {
		r.addTenant(u)
	}
	return accepted
}

func (r *run) createToken(ctx context.Context, u *user) error {
	spec := admin.TokenSpec{Name: u.name}
	for _, dir := range u.dirs() {
		grant := admin.Grant{Namespace: r.cfg.URL + dir, Read: true, Write: u.grants[dir] == readWrite}
		spec.Grants = append(spec.Grants, grant)
	}
	token, info, err := r.admin.CreateToken(ctx, spec)
	u.token, u.tokenID = token, info.ID
	return err
}

func (r *run) addTenant(u *user) {
	u.revoked = false
	r.tenants = append(r.tenants, u)
	if u.tokenFile != "" {
		// The file's real time may not have advanced, so its size must differ.
		testutil.ReplaceFile(r.t, u.tokenFile, []byte(u.token+strings.Repeat("\n", r.nextSerial())))
	}
}

// grantDuringWrites requests a new boundary while root saves a file there again and again. Either may be
// refused, but an acknowledged write must neither be missed nor replace a later one.
func (r *run) grantDuringWrites(ctx context.Context) {
	existing := r.boundaries(ctx)
	free := filter(dirs, func(dir string) bool {
		return !slices.Contains(existing, dir) && !nests(dir, existing) && !r.isBlocked([]string{dir}, nil)
	})
	if len(free) == 0 {
		return
	}
	dir := pick(r, free)
	key := r.pickKey(dir)
	u := r.newUser("job", grants{dir: readWrite})
	delays := []time.Duration{0, 0, time.Millisecond, 5 * time.Millisecond, 100 * time.Millisecond}
	delay := pick(r, delays)
	r.logf("%s is granted %v in %v", u.name, u.grants, delay)
	r.requested[dir] = true

	var err error
	var granting sync.WaitGroup
	defer granting.Wait()
	granting.Go(func() {
		time.Sleep(delay)
		err = r.createToken(ctx, u)
	})
	for range 2 {
		r.putDuringGrant(ctx, key)
		time.Sleep(pick(r, delays))
	}
	granting.Wait()
	if err != nil {
		r.logf("    %v", err)
		require.ErrorIs(r.t, err, kvd.ErrConflict)
		return
	}
	r.displaceReaders(u.dirs())
	r.addTenant(u)
	h := r.tryOpen(ctx, u, dir, true)
	r.list(ctx, h)
	r.put(ctx, h, key)
	r.close(ctx, h)
}

func (r *run) putDuringGrant(ctx context.Context, key string) {
	h := r.newHandle(r.root, r.pickAncestor(r.root, key), true)
	v := r.model.newVersion(absent)
	r.logf("%v opens, tries to put version %d of /%s, and closes", h, v, key)
	c, err := core.Dial(ctx, r.clientConfig(h))
	require.NoError(r.t, err)
	_, err = c.Put(ctx, []byte(h.relative(key)), []byte(r.model.values[v]))
	require.NoError(r.t, c.Close())
	if err != nil {
		r.requireFailure(h, err, kvd.ErrDenied, kvd.ErrFenced)
		return
	}
	r.record(h, key, v)
}

func (r *run) revokeRandom(ctx context.Context) {
	if len(r.tenants) > 0 {
		r.revoke(ctx, pick(r, r.tenants))
	}
}

func (r *run) revokeToken(ctx context.Context, u *user) {
	r.logf("the token of %s is revoked", u.name)
	require.NoError(r.t, r.admin.RevokeToken(ctx, u.tokenID))
	u.revoked = true
	r.tenants = filter(r.tenants, func(other *user) bool { return other != u })
}

func (r *run) handlesOf(u *user) []*handle {
	return filter(r.handles, func(h *handle) bool { return h.user == u })
}

// revoke removes a tenant while its sessions are open. Its changes and tags remain.
func (r *run) revoke(ctx context.Context, u *user) {
	r.revokeToken(ctx, u)
	for _, h := range r.handlesOf(u) {
		r.getRevoked(ctx, h)
		r.close(ctx, h)
	}
	h := r.newHandle(u, pick(r, u.dirs()), false)
	r.requireFailure(h, r.connect(ctx, h), kvd.ErrUnauthenticated)
}

// getRevoked checks that a session without a valid token reads the current value or fails.
func (r *run) getRevoked(ctx context.Context, h *handle) {
	key := r.pickKey(h.dir)
	r.logf("%v tries to get /%s", h, key)
	// A client with a token file would wait for a new token.
	ctx, cancel := context.WithTimeout(ctx, 100*time.Millisecond)
	defer cancel()
	from := h.readsFrom()
	value, err := h.SDK().Get(ctx, []byte(h.relative(key)))
	if err == nil || errors.Is(err, kvd.ErrNotFound) {
		r.requireVisible(from, key, len(value.Data))
	}
}

// lapse leaves a tenant's sessions without a valid token for so long that the cluster may collect their
// namespaces. They must read again once it has a new one.
func (r *run) lapse(ctx context.Context, h *handle) {
	u := h.user
	r.revokeToken(ctx, u)
	for _, dir := range u.dirs() {
		// Cached data would delay a collection by a day.
		_, err := r.admin.Evict(ctx, r.cfg.URL+dir, admin.EvictOptions{Force: true})
		require.NoError(r.t, err)
	}
	r.sleep(2 * r.cfg.IdleTime)
	r.grant(ctx, u)
	for _, h := range r.handlesOf(u) {
		r.list(ctx, h)
		if r.namespaces(ctx)[h.origin].ID != h.namespace {
			r.displace(ctx, h)
		}
		r.getAll(ctx, h)
	}
}
