package node

import (
	"errors"
	"fmt"
	"maps"
	"os"
	"strings"
	"sync"

	"github.com/kvd-io/kvd/app/local"
	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/objecturl"
	"github.com/kvd-io/kvd/storage/origin"
	"github.com/kvd-io/kvd/storage/origin/cloud"
)

var errOtherIdentity = errors.New("the store has another identity")

// A storeSet holds a cache's stores, one for each scheme. A node's stores are fixed when it starts, so the node gets
// stand-ins, which forward to the stores that clients have supplied since. It is safe for concurrent use.
type storeSet struct {
	mu         sync.Mutex
	identities map[string]string      // by scheme; includes those of an earlier process whose data remains
	supplied   map[string]local.Store // by scheme
}

func newStoreSet(identities map[string]string) *storeSet {
	s := &storeSet{identities: map[string]string{}, supplied: map[string]local.Store{}}
	maps.Copy(s.identities, identities)
	return s
}

func rootOf(scheme string) string {
	if scheme == "file" {
		return "file:///"
	}
	return scheme + "://"
}

// standIns returns the stores for the node.
func (s *storeSet) standIns() []origin.Store {
	var stores []origin.Store
	for _, scheme := range origin.Schemes {
		open := func(path string) (origin.Driver, error) { return s.open(scheme, path) }
		stores = append(stores, origin.Store{URL: rootOf(scheme), Open: open})
	}
	return stores
}

func (s *storeSet) open(scheme, path string) (origin.Driver, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	supplied, ok := s.supplied[scheme]
	if !ok {
		return nil, errors.New("no program has supplied credentials since the local cache was restarted")
	}
	u, err := objecturl.Parse(rootOf(scheme) + path + "/")
	if err != nil {
		return nil, err
	}
	u.Query = supplied.Query
	store, err := newStore(u.String(), supplied.Confined)
	if err != nil {
		return nil, err
	}
	return store.Open("")
}

func newStore(url string, confined bool) (origin.Store, error) {
	store, err := cloud.NewStore(url)
	if err != nil {
		return origin.Store{}, fmt.Errorf("%w: %w", client.ErrInvalid, err)
	}
	if confined {
		return store, nil
	}
	return store.Unconfined(), nil
}

// supply gives a scheme its store, unless it has one. It returns errOtherIdentity if the scheme is taken.
func (s *storeSet) supply(store local.Store) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if identity := s.identities[store.Scheme]; identity != "" && identity != store.Identity {
		return errOtherIdentity
	}
	if _, ok := s.supplied[store.Scheme]; ok {
		return nil
	}
	for _, variable := range store.Environment {
		name, value, _ := strings.Cut(variable, "=")
		_ = os.Setenv(name, value) // it was valid in the client's environment
	}
	s.identities[store.Scheme] = store.Identity
	s.supplied[store.Scheme] = store
	return nil
}

// release frees a scheme for any identity. The cache must have neither data nor users of that scheme.
func (s *storeSet) release(scheme string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, variable := range s.supplied[scheme].Environment {
		name, _, _ := strings.Cut(variable, "=")
		_ = os.Unsetenv(name)
	}
	delete(s.supplied, scheme)
	delete(s.identities, scheme)
}

// snapshot returns the identity of each scheme that is taken.
func (s *storeSet) snapshot() map[string]string {
	s.mu.Lock()
	defer s.mu.Unlock()
	return maps.Clone(s.identities)
}
