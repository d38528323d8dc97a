package state

import (
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/server/internal/clustertest"
	"github.com/kvd-io/kvd/test/framework/s3test"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// otherURL is the state of a cluster that does not use stateURL as its own.
const otherURL = "s3://state/other/"

func TestValidateSettings(t *testing.T) {
	stores := newBucketClient(newVersionedBucket()).storesAt("s3://state/")
	for name, test := range map[string]struct {
		state string
		valid bool
	}{
		"none":          {valid: true},
		"in a store":    {state: stateURL, valid: true},
		"not a URL":     {state: "://"},
		"without store": {state: "gs://state/"},
	} {
		err := Settings{Stores: stores, Name: test.state}.Validate()
		require.Equal(t, test.valid, err == nil, "%s: %v", name, err)
	}
}

func TestInvalidStateIsRefusedAndLeftAlone(t *testing.T) {
	clustertest.RunCases(t, map[string]func(*cluster){
		"record damaged":   func(c *cluster) { c.bucket.flipLastBit(c.recordKey()) },
		"record empty":     func(c *cluster) { c.bucket.Put(c.recordKey(), nil) },
		"records missing":  func(c *cluster) { c.bucket.deleteAll(logDir) },
		"snapshot damaged": func(c *cluster) { c.bucket.flipLastBit(c.snapshotKey()) },
		"snapshot missing": func(c *cluster) { c.bucket.Delete(c.snapshotKey()) },
		"index damaged":    func(c *cluster) { c.bucket.flipLastBit(c.indexKey()) },
		"index missing":    func(c *cluster) { c.bucket.Delete(c.indexKey()) },
		"denied":           func(c *cluster) { c.inject(denied) },
		"no such bucket":   func(c *cluster) { c.inject(noSuchBucket) },
		"record under another number": func(c *cluster) {
			c.bucket.Put(recordKey(c.newestRecord().GetNumber()+1), c.bucket.contents()[c.recordKey()])
		},
		"other objects": func(c *cluster) {
			c.bucket.deleteAll("")
			c.bucket.Put("model.pt", nil)
		},
		"no atomic create": func(c *cluster) {
			c.bucket.deleteAll("")
			c.bucket.ignoresConditions = true
		},
	}, func(t *testing.T, damage func(*cluster)) {
		old := startCluster(t)
		old.stop()
		c := newCluster(t, old.bucket)
		damage(c)
		before := c.bucket.contents()
		err := c.inherit()
		if err == nil {
			c.start()
			err = c.first.AwaitRestored(t.Context())
		}
		require.ErrorIs(t, err, ErrInvalid)
		require.Equal(t, before, c.bucket.contents())
	})
}

func TestOutageDoesNotMakeAStateInvalid(t *testing.T) {
	clustertest.RunCases(t, map[string]fault{
		"hung":          hung,
		"log listing":   only(s3test.OpList, logDir, unavailable),
		"record":        only(s3test.OpRead, logDir, unavailable),
		"snapshot":      only(s3test.OpRead, fileDir, unavailable),
		"index listing": only(s3test.OpList, fileDir, unavailable),
	}, func(t *testing.T, f fault) {
		next := newCluster(t, startCluster(t).bucket)
		next.inject(f)
		err := next.inherit()
		require.ErrorIs(t, err, origin.ErrUnavailable)
		require.NotErrorIs(t, err, ErrInvalid)
	})
}

func TestSnapshotThatIsCollectedWhileReadIsNotDamage(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		old := startCluster(t)
		next := newCluster(t, old.bucket)
		superseded := old.snapshotKey()
		next.inject(only(s3test.OpRead, superseded, precededBy(func() {
			old.createToken("job")
			old.save()
			old.bucket.Delete(superseded)
		})))
		next.bootstrap()
		require.Equal(t, []string{"job"}, next.tokens())
	})
}

func TestClustersThatCreateAStateAtOnceAgreeOnItsSeed(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		bucket := newVersionedBucket()
		winner := newCluster(t, bucket)
		loser := newCluster(t, bucket)
		loser.inject(only(s3test.OpPut, logDir, precededBy(func() { assert.NoError(t, winner.inherit()) })))
		require.NoError(t, loser.inherit())
		require.Equal(t, winner.spec.GetHashSeed(), loser.spec.GetHashSeed())
	})
}
