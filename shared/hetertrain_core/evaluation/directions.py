"""The vocabulary by which ``names.direction_of`` knows a metric.

Each entry is a regular expression over a name's words, in small letters and with single spaces. A
term may end in digits, as ``map50`` does. A word that is in no list, such as a split, a class or a
signal, says nothing about the direction.
"""

ERRORS = (
    # Regression and forecasts.
    r"\w*loss(es)?|errors?|err|[nr]?r?msl?e|rmsse|rmspe|rmsd|[nw]?mae|mase|[sw]?mape|wape|me?dae",
    r"sse|rse|rae|huber|pinball|crps|deviance|l[12](?! (norm|reg\w*|penalty))|cost$|regret",
    r"(mean|median) absolute deviation|(?:mean )?abs(olute)? rel(ative)?$|abs ?rel|sq ?rel|silog",
    # Probabilities and language.
    r"nll|nlpd|b?ce|xent|cross ?entropy|perplexity|ppl|bp[bcd]|bits per (byte|char\w*|dim\w*)",
    r"neg(ative)? log ?lik(elihood)?|brier( score)?|[em]ce|kld?|(kl|js|jensen shannon) div\w*",
    r"[wct]er|eer|word info(rmation)? lost|translation edit rate|zero one loss",
    # Mistaken decisions.
    r"f[pnd]r|false (positive|negative|alarm|discovery|omission|accept\w*|reject\w*)s?( rate)?",
    r"(miss|misclassification|failure|collision|crash) rate|lamr|fall ?out|id switches",
    # Geometry, trajectories and images.
    r"a?epe|(min ?)?[af]de|m(ate|ase|aoe|ave|aae)|rpe|(pa ?)?mpjpe|nme|fid|lpips|ergas|hd95",
    r"(chamfer|hausdorff|wasserstein|levenshtein)( distance)?|davies bouldin( score| index)?",
    r"(edit|hamming|minkowski|cosine|jaccard|(frechet|kernel) inception) distance",
    r"(dice|[gdc]?iou|jaccard|ssim|cosine( similarity)?|si ?s[nd]r) loss|loss (dice|[gdc]?iou)",
    r"learned perceptual image patch similarity",
)
"""Metrics of which less is better."""

SCORES = (
    # Classification and ranking.
    r"accuracy|b?acc|macc|precision|prec|recall|sensitivity$|specificity|t[pn]r|[pn]pv",
    r"f ?1|f2|f ?beta|f (score|measure)|fscore|(roc|pr)? ?auc|au ?(roc|prc?)|mcc|kappa",
    r"true (positive|negative) rate|(positive|negative) predictive value|exact match|^em$",
    r"(hit|success) rate|hits(?= at)|n?dcg|mrr|reciprocal rank|top ?\d+$",
    r"(normali[sz]ed )?discounted cumulative gain",
    # Detection, segmentation and tracking.
    r"m?ap[sml]?|m?ar[sml]?(?= ?\d|$| (at|small|medium|large))|(m|mean|fw|[gdc])?iou|jaccard",
    r"intersection over union|m?dice|pq|panoptic quality|nds|a?mota|hota|idf1|pck|oks",
    # Regression and clustering.
    r"r ?2|r squared|d2( (absolute error|pinball|tweedie|log loss|brier))? score",
    r"explained variance|pearsonr?|spearmanr?|kendall\w*|matthews|concordance|corr ?coef",
    r"silhouette|v measure|(adjusted )?rand (score|index)|ari|[na]mi|mutual info(rmation)? score",
    r"(homogeneity|completeness|fowlkes mallows|calinski harabasz) score",
    # Images, sound, language and control.
    r"psnr|(ms ?)?ssim|structural similarity|(si ?)?s[nd]r|signal (to )?(noise|distortion) ratio",
    r"pesq|stoi|cos(ine)? sim(ilarity)?|inception score",
    r"(sacre)?bleu|rouge(l|lsum)?|meteor|chrf|cider|bert ?score",
    r"log ?lik(elihood)?|rewards?|episod(e|ic) return",
)
"""Metrics of which more is better."""

SUBJECTS = (
    r"(lat|lateral|lon|long|longitudinal|vertical|angular|yaw|peak|rms) acc|acc ([xyz]|lat|long?)",
    r"(acc|map|rewards?|snr)(?= (r?mse|mae|mape)\b)",
    r"(depth|heat|feature|cost|road|hd|grid|saliency|attention|occupancy) map",
    r"lane change|(pressure|voltage) drop|per (class|label|group)|(mixed|half|full) precision",
    r"gloss",
)
"""Phrases that look like a metric or like a change of one, and only say what is measured."""

CHANGES = (
    r"reduc\w+|improv\w+|decreas\w+|increas\w+|degrad\w+|declin\w+|deteriorat\w+|worsen\w*",
    r"drops?|dropped|gains?|gained|lost|rise|growth|decay|lift|uplift|boost|sav(ed|ings?)|benefit",
    r"deltas?|diffs?|differences?|changes?|gaps?|ratio|skill|vs|versus|advantage|progress",
    r"deficit|shortfall|disparity|imbalance|margin|headroom|forgetting|lack|drift",
    r"inv|inverse|inverted|reciprocal|complement|minus|negated|neg|opposite|flipped",
    r"std|stdev|stddev|stderr|sem|var|variance|spread|iqr|uncertainty|p ?value",
    r"thresh\w*|toleran\w+|budget|within|below|above|under|better|worse|beats?",
    r"share|fraction|frac|proportion",
)
"""Anywhere in a name, these words make another quantity of a metric, as in ``error_reduction``."""

AFTER = (
    r"free|less|caught|found|fixed|detect(ed|ion)|correct\w*|avoid\w+|prevent\w+|recover\w+",
    r"remov\w+|resolv\w+|explained|suppress\w+|reject\w+|handl\w+|mitigat\w+|eliminat\w+|cut",
    r"score|quality|coverage|robustness|resilience|stability|similarity|agreement|correlation",
    r"penalty|regression|deviation|violations?|miss(es|ed)?|fail\w*|pass\w*|ok|success\w*",
    r"falls?|fell|dip|slump|erosion|shrink\w*|shrunk|lower(ed)?|higher|down|up|advance",
    r"weight|scale|factor|coef\w*|lr|count|support|rank|limit|interval|slope|trend|latency",
)
"""These do so behind a metric: ``loss_weight`` is no loss, whereas ``weight_mae`` is an error."""

BEFORE = (r"per|between|to|until|before|without|no|non|not|zero|low|small|exp|over|anti|in",)
"""And these directly before one, as in ``km_per_error``."""
