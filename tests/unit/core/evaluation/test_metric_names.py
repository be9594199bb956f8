"""A metric's name gives the right direction, or none."""

import pytest

from hetertrain_core.evaluation.names import direction_of

ERRORS = """
loss val_loss val/loss Loss/val eval_loss train_loss_epoch valLoss logloss log_loss hinge_loss
loss_cls val/box_loss dice_loss loss_giou CrossEntropyLoss BCELoss cross_entropy zero_one_loss
error error_rate top5_error error_vans errorRate max_error mean_absolute_error MeanSquaredError
root_mean_squared_log_error mean_absolute_percentage_error mean_poisson_deviance mean_pinball_loss
mae MAE val_mae fuel_mae mae_speed mae/night mae_p95 weight_mae acc_mae depth_map_rmse RMSELoss
lane_change_error time_to_collision_mae rmse nrmse mse msle mape sMAPE wmape mase medae crps l1
mae_per_class loss_per_token nll neg_log_likelihood negative_log_likelihood brier_score
brier_score_loss ece BinaryCalibrationError kl_divergence perplexity eval_ppl wer cer eer
WordErrorRate fpr fnr fpr95 fpr_at_95_tpr false_positive_rate false_negative_rate miss_rate
missRate false_alarms_per_hour epe ade fde minADE minFDE_6 min_ade mATE fid lpips abs_rel cost
top-5-error fold_1/mae hamming_distance chamfer_distance jaccard_distance davies_bouldin_score
"""
SCORES = """
accuracy acc val_acc val/acc_top5 acc1 acc@5 top1 top_k_accuracy balanced_accuracy eval_accuracy
MulticlassAccuracy valAccuracy accuracy_night per_class_accuracy lane_change_accuracy precision
zero_shot_accuracy recall recall_pedestrian recall_negative recall_at_fpr_1 recall@10 f1 F1Score
f1_macro macro_f1 eval_f1 f1_score fbeta BinaryF1Score auc roc_auc roc_auc_ovr BinaryAUROC pr_auc
auprc average_precision mean_average_precision MeanAveragePrecision specificity sensitivity tpr
true_negative_rate negative_predictive_value mcc matthews_corrcoef eval_matthews_correlation
cohen_kappa exact_match ndcg nDCG@10 mrr hit_rate map mAP map_50 mAP50 mAP@0.5:0.95 map_small
metrics/mAP50-95(B) coco/bbox_mAP AP50 APs AP_car mar_100 AR@100 iou IoU mIoU miou mean_iou meanIoU
iou_car val/iou/road MulticlassJaccardIndex dice DiceScore dice_coefficient pq mota NDS r2 R2Score
r2_score explained_variance d2_absolute_error_score pearson PearsonCorrCoef spearmanr psnr ssim
PeakSignalNoiseRatio StructuralSimilarityIndexMeasure si_sdr bleu rouge1 rougeL rougeLsum reward
log_likelihood silhouette_score adjusted_rand_score cosine_similarity success_rate neg_mae
top-1-acc
neg_mean_squared_error neg_log_loss neg_brier_score test_neg_root_mean_squared_error negative_mse
"""
OTHERS = """
deviation distance score value metric m quality examples entropy bias anomaly_score risk_score
error_reduction reduction_in_error loss_improvement lossImprovement mae_gain mae_skill_score
accuracy_drop delta_accuracy accuracy_gap accuracy_std map_degradation f1_diff one_minus_auc 1-auc
1-mae 100-mape 1/mae -loss val_-mae inv_loss inverse_error neg_accuracy precision_loss f1_error
loss_accuracy error_free_rate errors_caught error_detection_rate km_per_error time_between_errors
share_within_error error_below_5 loss_weight loss_scale iou_threshold threshold_at_recall_90
epochs_to_accuracy lateral_acc depth_map mae_vs_baseline mae_ratio error_score mae_neg inaccuracy
val_1-auc accuracy_fall error_shrinkage acc_long
accuracy_at_night_drop cost_savings l2_norm fuel_negative_mae lossless gloss
"""


@pytest.mark.parametrize(
    ("names", "direction"),
    [(ERRORS, "min"), (SCORES, "max"), (OTHERS, None)],
    ids=["errors", "scores", "others"],
)
def test_a_name_has_its_direction_or_none(names: str, direction: str | None) -> None:
    found = {name: direction_of(name) for name in names.split()}
    assert {name: each for name, each in found.items() if each != direction} == {}
