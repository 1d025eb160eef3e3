package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"time"
)

const (
	paddingBytes = 100_000
	// Every second write is padded. These fill a segment of the log and half of the next.
	fillingWrites = 1000
)

func (t *test) runOnVolume() error {
	if err := errors.Join(os.Mkdir(t.volume, 0o700), syscall.Mount("tmpfs", t.volume, "tmpfs", 0, "size=100m")); err != nil {
		return err
	}
	return errors.Join(t.run(t.fill), syscall.Unmount(t.volume, syscall.MNT_DETACH))
}

// fill takes the free space of the first member and fills its log. It then goes on for longer than the session
// would live without renewals.
func (t *test) fill(ctx context.Context) error {
	err := os.WriteFile(filepath.Join(t.volume, "ballast"), make([]byte, 100<<20), 0o600)
	if !errors.Is(err, syscall.ENOSPC) {
		return fmt.Errorf("the volume is not full: %w", err)
	}
	t.padding.Store(paddingBytes)
	if err = waitFor(ctx, &t.writes, t.writes.Load()+fillingWrites); err != nil {
		return err
	}
	t.padding.Store(0)
	if _, err = t.members[0].IsLeader(); err == nil || !strings.Contains(err.Error(), "no connection available") {
		return fmt.Errorf("the full member does not send its clients away: %w", err)
	}
	for end := time.Now().Add(2 * sessionTTL * time.Second); time.Now().Before(end); {
		if err = waitFor(ctx, &t.writes, t.writes.Load()+stepWrites); err != nil {
			return err
		}
	}
	return nil
}
