package node

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"

	"golang.org/x/sys/unix"

	"github.com/kvd-io/kvd/app/local"
	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/objecturl"
	"github.com/kvd-io/kvd/storage/origin"
	"github.com/kvd-io/kvd/storage/origin/cloud"
)

var errOtherIdentity = errors.New("the store has another identity")

// renewedSuffix is appended to the recorded identity of a store whose credentials have been replaced. Its data may
// then be that of two roles, and no new client has that identity.
const renewedSuffix = " renewed"

// A storeSet holds a cache's stores, one for each scheme. A node's stores are fixed when it starts, so the node gets
// stand-ins, which forward to the stores that clients have supplied since. It is safe for concurrent use.
type storeSet struct {
	mu         sync.Mutex
	identities map[string]string         // by scheme; includes those of an earlier process whose data remains
	supplied   map[string]*suppliedStore // by scheme
}

// A suppliedStore is a store whose variables are in this process's environment. Those of its files name copies.
type suppliedStore struct {
	local.Store
	// copies includes earlier ones, whose paths an SDK may be about to open.
	copies []*os.File
	// rejected means that the provider has called the credentials expired or unknown, and that the files have changed.
	rejected bool
}

// export puts a store into the environment, in place of the current one.
func (s *suppliedStore) export(store local.Store) error {
	// Programs that an SDK runs for credentials read the copies too, so their paths cannot start with /proc/self.
	self, err := filepath.EvalSymlinks("/proc/self")
	if err != nil {
		return err
	}
	variables := map[string]string{}
	for _, variable := range store.Environment {
		name, value, _ := strings.Cut(variable, "=")
		variables[name] = value
	}
	for _, file := range store.Files {
		if file.Variable == "" {
			continue
		}
		fd, err := unix.MemfdCreate(file.Variable, unix.MFD_CLOEXEC)
		if err != nil {
			return fmt.Errorf("copy %s: %w", file.Path, err)
		}
		copied := os.NewFile(uintptr(fd), file.Variable)
		s.copies = append(s.copies, copied)
		if _, err := copied.Write(file.Text); err != nil {
			return fmt.Errorf("copy %s: %w", file.Path, err)
		}
		variables[file.Variable] = fmt.Sprintf("%s/fd/%d", self, fd)
	}
	for name, value := range variables {
		_ = os.Setenv(name, value) // it was valid in the client's environment
	}
	s.Store = store
	s.rejected = false
	return nil
}

// withdraw removes the store from the environment.
func (s *suppliedStore) withdraw() {
	for _, variable := range s.Environment {
		name, _, _ := strings.Cut(variable, "=")
		_ = os.Unsetenv(name)
	}
	for _, copied := range s.copies {
		_ = os.Unsetenv(copied.Name())
		_ = copied.Close()
	}
}

// hasText reports whether the store's files have the same text as those of another.
func (s *suppliedStore) hasText(other local.Store) bool {
	return slices.EqualFunc(s.Files, other.Files, func(a, b local.File) bool { return bytes.Equal(a.Text, b.Text) })
}

// readsOriginals reports whether the SDK reads one of the user's files itself, at times of its own choosing.
func (s *suppliedStore) readsOriginals() bool {
	return slices.ContainsFunc(s.Files, func(f local.File) bool { return f.Variable == "" })
}

func newStoreSet(identities map[string]string) *storeSet {
	s := &storeSet{identities: map[string]string{}, supplied: map[string]*suppliedStore{}}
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
	if store.Classifier != nil {
		store.Classifier.Renewed = func() bool { return s.noteRejection(supplied) }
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

// supply gives a scheme the store of a request, unless it has one. It returns errOtherIdentity if the scheme is taken.
func (s *storeSet) supply(req local.Request) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	store := *req.Store
	identity := cmp.Or(s.identities[store.Scheme], store.Identity)
	continues := req.Returning && identity == store.Identity+renewedSuffix
	if identity != store.Identity && !continues {
		return errOtherIdentity
	}
	if _, ok := s.supplied[store.Scheme]; ok {
		return nil
	}
	supplied := &suppliedStore{}
	if err := supplied.export(store); err != nil {
		supplied.withdraw()
		return err
	}
	s.identities[store.Scheme] = identity
	s.supplied[store.Scheme] = supplied
	return nil
}

// noteRejection is called when the provider reports a store's credentials as expired or unknown. It reports whether
// they have been replaced, or are about to be.
func (s *storeSet) noteRejection(supplied *suppliedStore) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	supplied.rejected = !supplied.hasText(supplied.Reread())
	return supplied.rejected || strings.HasSuffix(s.identities[supplied.Scheme], renewedSuffix)
}

// renew replaces the credentials that have been rejected with those that their files have now. It first calls save
// with the new identities, so that nothing is cached with those credentials under the old ones.
func (s *storeSet) renew(save func(identities map[string]string) error) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	for scheme, supplied := range s.supplied {
		if !supplied.rejected && !supplied.readsOriginals() {
			continue
		}
		current := supplied.Reread()
		if supplied.hasText(current) {
			supplied.rejected = false
			continue
		}
		// The identity stays if the change is in another profile, which a credential_process may use.
		if current.Identity != supplied.Identity {
			s.identities[scheme] = strings.TrimSuffix(s.identities[scheme], renewedSuffix) + renewedSuffix
		}
		if err := save(maps.Clone(s.identities)); err != nil {
			return err
		}
		if err := supplied.export(current); err != nil {
			return err
		}
	}
	return nil
}

// release frees a scheme for any identity. The cache must have neither data nor users of that scheme.
func (s *storeSet) release(scheme string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if supplied, ok := s.supplied[scheme]; ok {
		supplied.withdraw()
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
