import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.io.PrintStream;
import java.util.Arrays;
import java.util.List;

/**
 * Runs a cluster of some program in this JVM, and lets the script {@code run} use it.
 *
 * <p>Each line of the standard input names a method and its arguments. The answer is one line:
 * {@code ok} and the results, or {@code error} and the exception. A "table" is whatever holds the
 * program's rows, so it may be a topic or a collection. A row is one word.
 */
abstract class Adapter {
    /** Starts two servers that use the given ensemble, with their files in this directory. */
    abstract void start(String ensemble) throws Exception;

    /** Creates an empty table. */
    abstract void create(String table) throws Exception;

    /** Returns once the program has acknowledged all the rows. */
    abstract void write(String table, List<String> rows) throws Exception;

    /** Returns all rows of the table, in any order. */
    abstract List<String> read(String table) throws Exception;

    /** Stops one server, whose duties the other must then take over through the ensemble. */
    abstract void failOver() throws Exception;

    /** Answers requests until the standard input ends. */
    final void serve() throws Exception {
        PrintStream answers = System.out;
        System.setOut(System.err);
        BufferedReader requests = new BufferedReader(new InputStreamReader(System.in));
        for (String line; (line = requests.readLine()) != null; ) {
            try {
                answers.println("ok " + String.join(" ", call(Arrays.asList(line.split(" ")))));
            } catch (Exception | LinkageError error) {
                error.printStackTrace();
                answers.println("error " + error.toString().replaceAll("\\s+", " "));
            }
        }
        Runtime.getRuntime().halt(0);
    }

    private List<String> call(List<String> words) throws Exception {
        switch (words.get(0)) {
            case "start" -> start(words.get(1));
            case "create" -> create(words.get(1));
            case "write" -> write(words.get(1), words.subList(2, words.size()));
            case "fail-over" -> failOver();
            case "read" -> {
                return read(words.get(1));
            }
            default -> throw new IllegalArgumentException("unknown request: " + words);
        }
        return List.of();
    }
}
