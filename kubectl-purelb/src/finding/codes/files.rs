//! Codes for the files that `check -f` reads.

codes! {
    PLB501 Error [] "the API server would reject an object"
        "An object in the files of `check -f` has an unknown field, a wrong type or an invalid value, or breaks a CRD \
         validation rule. The other checks skip it."
        "`kubectl apply --dry-run=server -f FILE`"
        "Correct the field that the message names. The [reference](reference.md) lists all fields.";
    PLB502 Warning [] "files were not checked"
        "The files of `check -f` contain no Service, ServiceGroup or LBNodeAgent, or a file in a directory is not \
         valid YAML."
        "The message names the file."
        "Pass the manifests that you apply. Render templates first, for example with `helm template`.";
    PLB503 Note [] "an object belongs to another load balancer"
        "Bellwether does not read it, and `check -f` does not check it."
        "`kubectl purelb import -f FILE`"
        "[Convert](migrate.md) it, and check the result.";
}
