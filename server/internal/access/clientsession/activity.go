package clientsession

import (
	"maps"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
)

// A use is what a session has opened. Only a writer's has a directory.
type use struct {
	namespace uint32
	directory string
	writer    bool
}

func (s *session) use() use {
	if !s.writer.Load() {
		return use{namespace: s.namespace.GetId()}
	}
	return use{namespace: s.namespace.GetId(), directory: s.directory, writer: true}
}

// Opened returns what the sessions have opened, including those that have ended and are not forgotten yet.
func (m *Manager) Opened() (opened []*kvdv1.OpenedDirectory) {
	t := m.sessions
	t.mu.Lock()
	defer t.mu.Unlock()
	uses := maps.Clone(t.mu.closed)
	for _, s := range t.mu.byID {
		uses[s.use()] = time.Time{}
	}
	for u := range uses {
		opened = append(opened, &kvdv1.OpenedDirectory{NamespaceId: u.namespace, Directory: u.directory, Writer: u.writer})
	}
	return opened
}

// ForgetClosed forgets the sessions that ended more than the given time ago.
func (m *Manager) ForgetClosed(age time.Duration) {
	t := m.sessions
	t.mu.Lock()
	defer t.mu.Unlock()
	maps.DeleteFunc(t.mu.closed, func(_ use, closed time.Time) bool { return time.Since(closed) > age })
}

// Limits returns the use of the limits on this node's sessions.
func (m *Manager) Limits() []*kvdv1.FixedLimit {
	t := m.sessions
	t.mu.Lock()
	defer t.mu.Unlock()
	most := 0
	for _, count := range t.mu.owned {
		most = max(most, count)
	}
	return []*kvdv1.FixedLimit{
		{Kind: kvdv1.FixedLimit_KIND_SESSIONS, Used: int64(len(t.mu.byID)), Limit: maxSessions},
		{Kind: kvdv1.FixedLimit_KIND_TOKEN_SESSIONS, Used: int64(most), Limit: maxSessionsPerToken},
	}
}
