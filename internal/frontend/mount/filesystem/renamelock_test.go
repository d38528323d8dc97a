package filesystem

import (
	"sync/atomic"
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/test/framework/testutil"
)

func TestRenameLockCoversOnlyItsDirectory(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		root := &inode{}
		in := func(parent *inode) *inode { return &inode{dentry: dentry{parent: parent}} }
		dir := in(root)
		nested := in(dir)
		sibling := in(root)
		l := newRenameLock(newInodeTable(""))
		var passed atomic.Int32
		pass := func(acquire func() (unlock func())) {
			go func() {
				unlock := acquire()
				passed.Add(1)
				unlock()
			}()
			synctest.Wait()
		}

		unlockWriter := l.share(nested)
		finishRename := make(chan struct{})
		pass(func() func() {
			unlock := l.lock(root, dir)
			<-finishRename
			return unlock
		})
		pass(func() func() { return l.share(in(nested)) })
		require.Zero(t, passed.Load(), "a waiting rename is not overtaken")
		unlockWriter()
		pass(func() func() { return l.lock(dir, in(sibling)) })
		pass(func() func() { return l.lock(sibling, nested) })
		require.Zero(t, passed.Load())

		pass(func() func() { return l.share(root, sibling) })
		pass(func() func() { return l.lock(root, in(root)) })
		require.EqualValues(t, 2, passed.Load())
		close(finishRename)
		synctest.Wait()
		require.EqualValues(t, 6, passed.Load())
	})
}
