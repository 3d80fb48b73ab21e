// Soak runs three members for hours or days, under the requests of Kubernetes and with faults. It
// checks that nothing is lost, and that their use of resources levels off. See README.md.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"os"
	"os/signal"
	"path/filepath"
	"sync"
	"syscall"
	"time"

	"google.golang.org/grpc/grpclog"
)

var (
	server   = flag.String("server", "jangada", "the program to test")
	out      = flag.String("out", "", "a new directory for the members' files and the results")
	duration = flag.Duration("duration", 2*time.Hour, "how long the load runs")
	rate     = flag.Int("rate", 500, "requests per second")
	port     = flag.Int("port", 19200, "the first of eight ports on 127.0.0.1")
)

const (
	// How long anything may take that must happen in the end, such as a member's recovery. It only
	// ends a run that hangs, so it is far above what a busy machine needs.
	patience = 2 * time.Minute

	// The time limit of one request, as in etcdctl.
	requestTimeout = 5 * time.Second
)

// A soak is one run of the test.
type soak struct {
	members []*member
	history *history
	meter   *meter
	// fail ends the run with this error, unless an earlier one has ended it.
	fail context.CancelCauseFunc
}

func main() {
	flag.Parse()
	if *out == "" || *duration < time.Minute || *rate < 1 || flag.NArg() > 0 {
		fmt.Fprintln(os.Stderr, "give -out, a -duration of at least 1m, and a positive -rate")
		flag.Usage()
		os.Exit(2)
	}

	if err := run(); err != nil {
		fmt.Fprintf(os.Stderr, "FAILED\n%v\n", err)
		os.Exit(1)
	}
	say("passed; the table and the plot are in %s", *out)
}

func run() error {
	if err := createDirectories(); err != nil {
		return err
	}

	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	ctx, fail := context.WithCancelCause(ctx)
	defer fail(nil)
	s := &soak{history: newHistory(), meter: newMeter(), fail: fail}
	defer s.killAll()
	grpclog.SetLoggerV2(grpclog.NewLoggerV2(io.Discard, io.Discard, grpcErrors{fail}))

	if err := s.startCluster(ctx); err != nil {
		return err
	}
	samples := s.serve(ctx)

	// The plot of a failed run may show the cause, so it is drawn in any case.
	plotError := writePlot(inOut("soak.svg"), samples)
	if ctx.Err() != nil {
		return errors.Join(context.Cause(ctx), plotError)
	}
	verdict := judge(os.Stdout, samples, *duration)
	if err := errors.Join(plotError, verdict, s.checkEnd(ctx)); err != nil {
		return err
	}

	// The watches may find a violation until the last server has ended.
	s.killAll()
	if ctx.Err() != nil {
		return context.Cause(ctx)
	}

	// Only a failure needs the members' data as evidence.
	return os.RemoveAll(inOut("data"))
}

// grpcErrors fails the run at an error of the gRPC client, as when a member dismisses it. The
// client would hide that by connecting again. A killed member causes only warnings.
type grpcErrors struct{ fail context.CancelCauseFunc }

func (g grpcErrors) Write(line []byte) (int, error) {
	g.fail(fmt.Errorf("the gRPC client reports: %s", line))
	return len(line), nil
}

// createDirectories refuses an existing directory, whose data and backups would join the run.
func createDirectories() (err error) {
	if *out, err = filepath.Abs(*out); err != nil {
		return err
	}
	if err := os.Mkdir(*out, 0o755); err != nil {
		return err
	}
	return os.MkdirAll(backupDirectory(), 0o755)
}

// serve runs the load and the faults for the whole duration, or until a failure.
func (s *soak) serve(ctx context.Context) []sample {
	for _, m := range s.members {
		go s.watch(ctx, m)
	}
	load, err := newLoad(ctx, s)
	if err != nil {
		s.fail(fmt.Errorf("cannot prepare the load: %w", err))
		return nil
	}

	say("offering %d requests a second for %v", *rate, *duration)
	running, stop := context.WithTimeout(ctx, *duration)
	defer stop()
	var tasks sync.WaitGroup
	tasks.Go(func() { load.offer(running) })
	tasks.Go(func() { load.rotateEventLease(running) })
	tasks.Go(func() { load.compact(running) })
	tasks.Go(func() { s.injectFaults(ctx, running.Done()) })
	samples, err := s.takeSamples(running)
	if err != nil {
		s.fail(fmt.Errorf("cannot write the table: %w", err))
	}
	tasks.Wait()
	return samples
}

// checkEnd checks the members once more, and then that their backups alone have the same data.
func (s *soak) checkEnd(ctx context.Context) error {
	if err := s.checkMembers(ctx); err != nil {
		return err
	}
	final := s.history.copyOfCache(memberNames[survivor])
	say("no write or event is lost in %d revisions", final.revision)

	restored, err := s.restoreAfterTotalLoss(ctx, final.revision)
	if err != nil {
		return err
	}
	var listed map[string]record
	err = eventually(ctx, "list the restored keys", func(ctx context.Context) (err error) {
		listed, err = restored.list(ctx, final.revision)
		return err
	})
	if err != nil {
		return err
	}
	if err := final.compare(listed); err != nil {
		return fmt.Errorf("the restored backups differ from the cluster: %w", err)
	}
	say("the restored backups have all %d keys", len(listed))
	return nil
}

// eventually repeats an attempt until it succeeds, or until the patience is used up.
func eventually(ctx context.Context, goal string, attempt func(context.Context) error) error {
	deadline := time.Now().Add(patience)
	for {
		limited, cancel := context.WithTimeout(ctx, 2*requestTimeout)
		err := attempt(limited)
		cancel()
		if err == nil {
			return nil
		}

		if time.Now().After(deadline) {
			return fmt.Errorf("cannot %s within %v: %w", goal, patience, err)
		}
		if !sleep(ctx, 250*time.Millisecond) {
			return context.Cause(ctx)
		}
	}
}

// sleep returns false if the context has ended.
func sleep(ctx context.Context, pause time.Duration) bool {
	select {
	case <-ctx.Done():
	case <-time.After(pause):
	}
	return ctx.Err() == nil
}

func inOut(names ...string) string { return filepath.Join(*out, filepath.Join(names...)) }

func say(format string, values ...any) {
	fmt.Println(time.Now().Format(time.TimeOnly), fmt.Sprintf(format, values...))
}
