package writeback

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/origin"
)

func TestOvertakenUploadStartsOver(t *testing.T) {
	inWorld(t, func(w *world) {
		w.setFault(func(op, _ string) error {
			w.mu.Lock()
			defer w.mu.Unlock()
			if op == "change" && w.created == 1 {
				return origin.ErrOvertaken
			}
			return nil
		})
		w.putLarge("k", "large", "")
		w.elect()
		w.settle()
		require.Equal(w.t, map[string]string{"k": "large"}, w.contents())
		require.Empty(w.t, w.uploads)
	})
}

// The first upload was created with a setting that the origin refuses, such as a disabled key. The operator
// corrects that and restarts the nodes.
func TestRestartReplacesARefusedUpload(t *testing.T) {
	for _, corrected := range []bool{true, false} {
		inWorld(t, func(w *world) {
			w.setFault(func(op, _ string) error {
				w.mu.Lock()
				defer w.mu.Unlock()
				if op == "change" && (w.created == 1 || !corrected) {
					return origin.ErrMisconfigured
				}
				return nil
			})
			w.putLarge("k", "large", "")
			w.elect()
			w.settle()
			require.Equal(w.t, 1, w.created)

			w.elect()
			w.settle()
			require.Equal(w.t, 2, w.created, "a lasting refusal must not make the task send the parts over and over")
			require.Equal(w.t, corrected, w.contents()["k"] == "large")
		})
	}
}

func TestLastingFailureOffersADiscard(t *testing.T) {
	inWorld(t, func(w *world) {
		w.setFault(failing("change", "k", origin.ErrUnavailable))
		w.put("k", "value")
		w.elect()
		w.settle()
		require.NotContains(w.t, w.backlog().GetError().GetMessage(), "--discard", "an outage is no reason to lose a write")
		pass(staleAfter)
		require.Contains(w.t, w.backlog().GetError().GetMessage(), "kvctl resolve s3://b/runs/k --discard")
	})
}
