package node

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"golang.org/x/sync/singleflight"

	"github.com/kvd-io/kvd/internal/base/objecturl"
	"github.com/kvd-io/kvd/internal/frontend/localcache"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/origin/cloud"
)

const (
	// gracePeriod is how long the cache keeps a user's last credentials after it has left. That lets short jobs finish,
	// such as the listing that follows the first read of a commit.
	gracePeriod = 10 * time.Second
	// expiryMargin is how long before their expiry credentials are requested again.
	expiryMargin = 10 * time.Second
)

var errNoCredentials = errors.New("the client has supplied no credentials")

// A user is a client that has registered a store. The node knows it as an [origin.Requester].
type user struct {
	call            *call     // the latest with which it has registered
	left            time.Time // zero while that is open
	credentials     *userCredentials
	removeRequester func()
}

// A userSet holds a cache's users. Only its requesters are safe for concurrent use.
type userSet struct {
	requesters origin.Requesters
	byID       map[string]*user
}

// register adds the user that has made a call, or moves it there from its previous call.
func (s *userSet) register(c *call) {
	u := s.byID[c.request.ID]
	if u == nil {
		u = &user{credentials: &userCredentials{call: c}}
		u.removeRequester = s.requesters.Add(c.request.ID, storeOf(c.request, u.credentials))
		s.byID[c.request.ID] = u
	}
	u.call = c
	u.left = time.Time{}
	u.credentials.setCall(c)
}

// hangUp records the end of a call, and reports whether a user has left with it.
func (s *userSet) hangUp(c *call) bool {
	u := s.byID[c.request.ID]
	if u == nil || u.call != c {
		return false
	}
	u.left = time.Now()
	return true
}

// expire removes the users whose grace period is over.
func (s *userSet) expire() {
	for id, u := range s.byID {
		if !u.left.IsZero() && time.Since(u.left) >= gracePeriod {
			u.removeRequester()
			delete(s.byID, id)
		}
	}
}

// names returns the distinct names of the users that have not left, in order.
func (s *userSet) names() []string {
	var names []string
	for _, u := range s.byID {
		if u.left.IsZero() {
			names = append(names, u.call.request.User)
		}
	}
	slices.Sort(names)
	return slices.Compact(names)
}

func (s *userSet) idle() bool { return len(s.names()) == 0 }

// storeOf returns the store that a request describes. Unless it is confined, it covers the whole scheme, because a
// namespace begins above the client's URL.
func storeOf(req localcache.Request, credentials cloud.CredentialSource) origin.Store {
	access := cloud.Access{
		Settings:    req.Store.Settings,
		Credentials: credentials,
		Classifier:  &origin.Classifier{},
		Messages:    cloud.Messages{InErrors: true},
	}
	if req.Returning {
		access.Classifier.AssumeWorked()
	}
	root := cmp.Or(req.Store.ConfinedTo, origin.SchemeRoot(req.Store.Scheme))
	open := func(path string) (origin.Driver, error) {
		u, err := objecturl.Parse(root + path + "/")
		if err != nil {
			return nil, err
		}
		u.Query = req.Store.Query
		store, err := access.NewStore(u.String())
		if err != nil {
			return nil, err
		}
		if req.Store.ConfinedTo == "" {
			store = store.Unconfined()
		}
		return store.Open("")
	}
	return origin.Store{URL: root, Open: open}
}

// userCredentials is a [cloud.CredentialSource] that asks a user's process. It keeps the answer until that expires or
// is rejected.
type userCredentials struct {
	asking singleflight.Group

	mu       sync.Mutex
	call     *call
	current  *cloud.Credentials
	rejected bool // since the user was last asked
}

func (u *userCredentials) setCall(c *call) {
	u.mu.Lock()
	defer u.mu.Unlock()
	u.call = c
}

func (u *userCredentials) Reload() {
	u.mu.Lock()
	defer u.mu.Unlock()
	u.current = nil
	u.rejected = true
}

func (u *userCredentials) Get(ctx context.Context) (cloud.Credentials, error) {
	u.mu.Lock()
	current := u.current
	u.mu.Unlock()
	if current != nil && (current.Expires.IsZero() || time.Until(current.Expires) > expiryMargin) {
		return *current, nil
	}
	// A slow answer outlasts the request that asked for it, so that a later one can use it.
	select {
	case result := <-u.asking.DoChan("", func() (any, error) { return u.ask() }):
		return result.Val.(cloud.Credentials), result.Err
	case <-ctx.Done():
		return cloud.Credentials{}, ctx.Err()
	}
}

func (u *userCredentials) ask() (cloud.Credentials, error) {
	u.mu.Lock()
	c := u.call
	req := localcache.CredentialsRequest{Rejected: u.rejected}
	u.rejected = false
	u.mu.Unlock()

	credentials := c.askCredentials(req)
	if credentials == nil {
		return cloud.Credentials{}, errNoCredentials
	}
	u.mu.Lock()
	defer u.mu.Unlock()
	u.current = credentials
	return *credentials, nil
}
