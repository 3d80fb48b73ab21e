package external;

import java.io.FileOutputStream;
import java.io.IOException;
import java.io.PrintStream;
import java.util.List;
import org.junit.platform.engine.FilterResult;
import org.junit.platform.engine.TestExecutionResult;
import org.junit.platform.engine.TestExecutionResult.Status;
import org.junit.platform.engine.TestSource;
import org.junit.platform.engine.discovery.DiscoverySelectors;
import org.junit.platform.engine.support.descriptor.MethodSource;
import org.junit.platform.launcher.PostDiscoveryFilter;
import org.junit.platform.launcher.TestExecutionListener;
import org.junit.platform.launcher.TestIdentifier;
import org.junit.platform.launcher.TestPlan;
import org.junit.platform.launcher.core.LauncherDiscoveryRequestBuilder;
import org.junit.platform.launcher.core.LauncherFactory;

/**
 * Lists or runs JUnit tests. A test is named `Class#method`, relative to PACKAGE.
 *
 * <pre>
 * Runner list PACKAGE CLASS...    prints the tests of these classes
 * Runner run PACKAGE TEST...      appends the outcome of each test to the file $OUTCOMES
 * </pre>
 *
 * A method with parameters is one test, which passes if it passes with all of them.
 */
public final class Runner implements TestExecutionListener {
    private final String prefix;
    private PrintStream outcomes;
    private int startsBefore;
    private String outcome = "passed";

    private Runner(String prefix) {
        this.prefix = prefix;
    }

    public static void main(String[] arguments) throws IOException {
        Runner runner = new Runner(arguments[1] + ".");
        List<String> names = List.of(arguments).subList(2, arguments.length);
        if (arguments[0].equals("list")) {
            runner.list(names);
        } else {
            runner.run(names);
        }
        // Tests leave threads behind.
        Runtime.getRuntime().halt(0);
    }

    private void list(List<String> classes) {
        TestPlan plan = LauncherFactory.create().discover(request(classes).build());
        plan.getRoots().stream()
                .flatMap(root -> plan.getDescendants(root).stream())
                .map(this::name)
                .filter(name -> !name.isEmpty())
                .forEach(System.out::println);
    }

    private void run(List<String> tests) throws IOException {
        outcomes = new PrintStream(new FileOutputStream(System.getenv("OUTCOMES"), true), true);
        PostDiscoveryFilter chosen = test ->
                FilterResult.includedIf(tests.contains(name(test.getSource().orElse(null))));
        LauncherFactory.create().execute(request(tests).filters(chosen).build(), this);
    }

    private LauncherDiscoveryRequestBuilder request(List<String> names) {
        return LauncherDiscoveryRequestBuilder.request().selectors(names.stream()
                .map(name -> prefix + name.split("#")[0])
                .distinct()
                .map(DiscoverySelectors::selectClass)
                .toList());
    }

    private String name(TestIdentifier test) {
        return name(test.getSource().orElse(null));
    }

    /** Returns the empty string for what is not a method. */
    private String name(TestSource source) {
        return source instanceof MethodSource method
                ? method.getClassName().substring(prefix.length()) + "#" + method.getMethodName()
                : "";
    }

    /** Whether this is a whole method, rather than a class or one set of parameters. */
    private boolean isMethod(TestIdentifier test) {
        return !name(test).isEmpty()
                && !test.getUniqueIdObject().getLastSegment().getType().endsWith("invocation");
    }

    @Override
    public void executionStarted(TestIdentifier test) {
        if (isMethod(test)) {
            startsBefore = External.STARTS.get();
            outcome = "passed";
            System.err.println("== " + name(test) + " begins");
        }
    }

    @Override
    public void executionSkipped(TestIdentifier test, String reason) {
        if (isMethod(test)) {
            outcomes.println(name(test) + " skipped");
        }
    }

    @Override
    public void executionFinished(TestIdentifier test, TestExecutionResult result) {
        result.getThrowable().ifPresent(Throwable::printStackTrace);
        if (result.getStatus() == Status.FAILED) {
            outcome = "failed";
        } else if (result.getStatus() == Status.ABORTED && outcome.equals("passed")) {
            outcome = "skipped";
        }
        if (isMethod(test)) {
            int starts = External.STARTS.get() - startsBefore;
            System.err.println("== " + name(test) + " " + outcome + "; servers started: " + starts);
            outcomes.println(name(test) + " " + outcome);
        }
    }
}
